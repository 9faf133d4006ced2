"""Stores completed trajectories on disk, so that routers can learn from earlier runs.

    <stem>.rank_<R>.jsonl    rank R's append-only log, with one line per completed trajectory
    <stem>.json              a snapshot of the last `MAX_TRAJECTORIES` of all logs, written by rank 0 on close

A log's header gives its version and the sequence number of its first entry. The snapshot records how much of
each log it covers, so nothing is counted twice. The files store raw trajectories, so that each router can
build its prefix trees with its own settings. Ranks may write concurrently, but the caller must ensure one
writer per rank.

A killed process loses no lines, and a machine crash loses at most `SYNC_EVERY` lines. `HistoryStore` renames and
reports a file that is corrupt or has an unknown version, and the run starts without it.
"""

import json
import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from libra.core.actions import Step
from libra.core.errors import UserError
from libra.core.ids import PromptId, ToolStatus
from libra.core.views import ClusterView
from libra.policies.prediction.history import CompletedTrajectory, Histories, ToolReturn
from libra.system import atomic

VERSION: Final = 1
"""The version of the history file format.

A resumed run appends to its existing log, so any new key needs a default.
"""
LOG_FORMAT: Final = "libra evidence log"
SNAPSHOT_FORMAT: Final = "libra evidence snapshot"


class DamagedError(ValueError):
    """Raised if a trajectory history file is corrupt or has the wrong format or version.

    The message says which.
    """


class Log(NamedTuple):
    """The parsed contents of an append-only log of completed trajectories.

    Attributes:
        first: The sequence number of the first entry.
        num_bytes: The file size up to the end of the last complete line.
    """

    first: int
    trajectories: list[CompletedTrajectory]
    num_bytes: int


class Snapshot(NamedTuple):
    """The completed trajectories merged from the logs of all writer processes (ranks).

    Attributes:
        folded: For each rank, the sequence number of the first log entry not yet merged.
    """

    folded: dict[int, int]
    trajectories: list[CompletedTrajectory]


def log_header(first: int = 0) -> bytes:
    """Return the header line of a history log whose entries are numbered from `first`."""
    return _json_line({"format": LOG_FORMAT, "version": VERSION, "first": first})


def to_line(trajectory: CompletedTrajectory) -> bytes:
    """Serialize a trajectory as a newline-terminated JSON line."""
    return _json_line(_to_dict(trajectory))


def to_log(trajectories: Iterable[CompletedTrajectory]) -> bytes:
    """Serialize trajectories as a complete JSONL log, including the header."""
    return b"".join([log_header(), *map(to_line, trajectories)])


def parse_log(content: bytes) -> Log:
    """Parse a trajectory history log, ignoring a partial last line left by a crashed writer.

    A complete but invalid last line is also ignored, because pages can reach the disk in any order. Any other
    corruption raises `DamagedError`.
    """
    lines = content.split(b"\n")
    lines.pop()  # The last piece is empty or an unterminated line.
    if not lines:
        return Log(0, [], 0)
    header = _parse_object(lines[0], "its first line")
    _check_header(header, LOG_FORMAT)
    first = _parse_count(header.get("first"), "the number of its first line")
    num_bytes = len(lines[0]) + 1
    trajectories: list[CompletedTrajectory] = []
    for number, line in enumerate(lines[1:], 2):
        try:
            trajectories.append(_parse_trajectory(_parse_object(line, f"line {number}"), f"line {number}"))
        except DamagedError:
            if number == len(lines):
                break
            raise
        num_bytes += len(line) + 1
    return Log(first, trajectories, num_bytes)


def to_snapshot(snapshot: Snapshot) -> bytes:
    """Serialize a history snapshot as JSON."""
    return _json_line(
        {
            "format": SNAPSHOT_FORMAT,
            "version": VERSION,
            "folded": {str(rank): number for rank, number in sorted(snapshot.folded.items())},
            "trajectories": [_to_dict(trajectory) for trajectory in snapshot.trajectories],
        }
    )


def parse_snapshot(content: bytes) -> Snapshot:
    """Parse a history snapshot, raising `DamagedError` if it is invalid."""
    found = _parse_object(content, "its content")
    _check_header(found, SNAPSHOT_FORMAT)
    folded: Any = found.get("folded")
    rows: Any = found.get("trajectories")
    if not isinstance(folded, dict) or not isinstance(rows, list):
        raise DamagedError("it lacks its trajectories")
    ranks: dict[int, int] = {}
    for rank, number in cast(dict[str, Any], folded).items():
        if not rank.isdecimal():
            raise DamagedError(f"rank {rank!r} is not a number")
        ranks[int(rank)] = _parse_count(number, f"the count of rank {rank}")
    trajectories = [_parse_trajectory(row, f"trajectory {i}") for i, row in enumerate(cast(list[Any], rows))]
    return Snapshot(ranks, trajectories)


def _to_dict(trajectory: CompletedTrajectory) -> dict[str, Any]:
    return {
        "prompt_id": trajectory.prompt_id,
        "prompt_tokens": trajectory.prompt_tokens,
        "output_tokens": trajectory.output_tokens,
        "returns": [[r.tool, str(r.status), r.payload_tokens, r.output_tokens] for r in trajectory.returns],
    }


def _json_line(value: Mapping[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"


def _parse_object(content: bytes, what: str) -> dict[str, Any]:
    try:
        found: Any = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise DamagedError(f"{what} is not JSON") from error
    if not isinstance(found, dict):
        raise DamagedError(f"{what} is not an object")
    return cast(dict[str, Any], found)


def _check_header(header: Mapping[str, Any], wanted: str) -> None:
    if header.get("format") != wanted:
        raise DamagedError(f"it is not a {wanted}")
    if header.get("version") not in range(1, VERSION + 1):
        raise DamagedError(f"it is of version {header.get('version')!r}, this program reads {VERSION}")


def _parse_count(value: Any, what: str) -> int:
    if type(value) is not int or not 0 <= value < 2**53:
        raise DamagedError(f"{what} is not a count")
    return value


def _parse_trajectory(row: Any, where: str) -> CompletedTrajectory:
    try:
        total = _parse_count(row["output_tokens"], where)
        returns = tuple(_parse_tool_return(item, where) for item in row["returns"])
        prompt_id = row["prompt_id"]
        if type(prompt_id) is not int:
            raise DamagedError(f"{where} is not a trajectory")
        return CompletedTrajectory(
            PromptId(prompt_id), _parse_count(row["prompt_tokens"], where), total, returns
        )
    except (KeyError, TypeError, ValueError) as error:
        raise DamagedError(f"{where} is not a trajectory") from error


def _parse_tool_return(item: Any, where: str) -> ToolReturn:
    tool, status, payload_tokens, output_tokens = item
    if not isinstance(tool, str):
        raise DamagedError(f"{where} names no tool")
    return ToolReturn(
        tool, ToolStatus(status), _parse_count(payload_tokens, where), _parse_count(output_tokens, where)
    )


MAX_TRAJECTORIES: Final = 20_000
"""The maximum number of past trajectories to keep.

This many take about 10 MB and a second to read. A policy's prefix trees forget old trajectories sooner.
"""

SYNC_EVERY: Final = 256
"""The number of trajectories appended between fsyncs.

An fsync takes a few ms, which is a few thousandths of the time needed to generate this many.
"""

Say = Callable[[str], None]


def snapshot_file(stem: Path) -> Path:
    """Return the snapshot path, `<stem>.json`."""
    return stem.with_name(f"{stem.name}.json")


def log_file(stem: Path, rank: int) -> Path:
    """Return a rank's log path, `<stem>.rank_<R>.jsonl`."""
    return stem.with_name(f"{stem.name}.rank_{rank}.jsonl")


def history_files(path: Path) -> list[Path]:
    """List the trajectory history files to read for `path`, in order.

    A `.jsonl` path is a single log. Any other path selects the merged snapshot and all logs with that prefix.
    """
    if path.suffix == ".jsonl":
        return [path]
    stem = path.with_suffix("") if path.suffix == ".json" else path
    found = [log_file(stem, rank) for rank in _ranks(stem)]
    snapshot = snapshot_file(stem)
    return [snapshot, *found] if snapshot.exists() or not found else found


def read_history(path: Path) -> tuple[CompletedTrajectory, ...]:
    """Load the completed trajectories that earlier runs stored, oldest first, without modifying any file.

    Args:
        path: A `.jsonl` log, a `.json` snapshot of the merged logs, or the path prefix that they share.

    Raises:
        UserError: If the files are missing, unreadable or corrupt.
    """
    files = history_files(path)
    try:
        if path.suffix == ".jsonl":
            return tuple(_most_recent(parse_log(path.read_bytes()).trajectories))
        snapshot = Snapshot({}, [])
        if files[0].suffix == ".json":
            snapshot = parse_snapshot(files[0].read_bytes())
            files = files[1:]
        logs = {_rank_of(file): parse_log(file.read_bytes()) for file in files}
    except FileNotFoundError as error:
        raise UserError(
            f"{path}: contains no trajectory history; name a tree that an earlier run has written"
        ) from error
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror}); check the path") from error
    except DamagedError as error:
        raise UserError(
            f"{path}: is not a trajectory history ({error}); name a tree that this program has written"
        ) from error
    return tuple(_merge_history(snapshot, logs))


class HistoryStore:
    """A writer that appends completed trajectories to one rank's on-disk history log.

    Attributes:
        past: The trajectories already stored when it was opened, oldest first.
    """

    def __init__(self, stem: Path, *, rank: int = 0, say: Say, sync_every: int = SYNC_EVERY) -> None:
        """Load the existing history and open the log, raising `UserError` if it is not writable."""
        self._stem, self._rank, self._say = stem, rank, say
        self._sync_every = sync_every
        self._num_unsynced = 0
        self._log: int | None = None
        try:
            stem.parent.mkdir(parents=True, exist_ok=True)
            self.past = self._read()
            self._log = self._open_log()
        except OSError as error:
            raise UserError(f"{stem}: cannot be written ({error.strerror}); give another path") from error

    def append(self, trajectory: CompletedTrajectory) -> None:
        """Append a trajectory to the log.

        A write error, such as a full disk, is reported once and disables writing, but the run continues.
        """
        if self._log is None:
            return
        try:
            line = to_line(trajectory)
            while line:
                line = line[os.write(self._log, line) :]
            self._num_unsynced += 1
            if self._num_unsynced == self._sync_every:
                self._num_unsynced = 0
                os.fsync(self._log)
        except OSError as error:
            self._disable_writing(error)

    def close(self) -> None:
        """Fsync and close the log, and on rank 0 merge all logs into the snapshot. Idempotent."""
        if self._log is None:
            return
        try:
            os.fsync(self._log)
            os.close(self._log)
            self._log = None
            if self._rank == 0:
                snapshot, logs = self._read_files()
                folded = snapshot.folded | {r: log.first + len(log.trajectories) for r, log in logs.items()}
                joined = Snapshot(folded, list(_merge_history(snapshot, logs)))
                _write_atomically(snapshot_file(self._stem), to_snapshot(joined))
        except OSError as error:
            self._disable_writing(error)

    def _disable_writing(self, error: OSError) -> None:
        self._say(f"{self._stem}: evidence is no longer written ({error.strerror})")
        if self._log is not None:
            with suppress(OSError):
                os.close(self._log)
            self._log = None

    def _read(self) -> tuple[CompletedTrajectory, ...]:
        snapshot, logs = self._read_files()
        self._own = logs.get(self._rank, Log(0, [], 0))
        self._num_folded = snapshot.folded.get(self._rank, 0)
        return tuple(_merge_history(snapshot, logs))

    def _read_files(self) -> tuple[Snapshot, dict[int, Log]]:
        snapshot = Snapshot({}, [])
        logs: dict[int, Log] = {}
        for file in history_files(self._stem):
            try:
                content = file.read_bytes()
                if file.suffix == ".json":
                    snapshot = parse_snapshot(content)
                else:
                    logs[_rank_of(file)] = parse_log(content)
            except FileNotFoundError:
                continue  # There is no snapshot yet.
            except DamagedError as error:
                kept = _quarantine(file)
                self._say(f"{file}: not used, {error}; kept as {kept.name}, and the run starts without it")
        return snapshot, logs

    def _open_log(self) -> int:
        """Open this rank's log for appending, and return the file descriptor.

        Entries already merged into the snapshot file, and any partial last line, are removed first.
        """
        path = log_file(self._stem, self._rank)
        own, num_folded = self._own, self._num_folded
        if own.first < num_folded or not own.num_bytes:
            first = max(own.first, num_folded)
            left = own.trajectories[num_folded - own.first :] if own.num_bytes else []
            _write_atomically(path, b"".join([log_header(first), *map(to_line, left)]))
        file = os.open(path, os.O_WRONLY | os.O_APPEND)
        if own.first >= num_folded and own.num_bytes:
            os.ftruncate(file, own.num_bytes)
        return file


def _most_recent(trajectories: Iterable[CompletedTrajectory]) -> deque[CompletedTrajectory]:
    return deque(trajectories, MAX_TRAJECTORIES)


def _merge_history(snapshot: Snapshot, logs: dict[int, Log]) -> deque[CompletedTrajectory]:
    """Return the snapshot's trajectories, followed by each log's newer entries in rank order."""
    joined = _most_recent(snapshot.trajectories)
    for rank, log in sorted(logs.items()):
        joined.extend(log.trajectories[max(0, snapshot.folded.get(rank, 0) - log.first) :])
    return joined


def _ranks(stem: Path) -> list[int]:
    named = re.compile(re.escape(stem.name) + r"\.rank_(\d+)\.jsonl")
    try:
        found = [named.fullmatch(path.name) for path in stem.parent.iterdir()]
    except (FileNotFoundError, NotADirectoryError):
        return []
    return sorted(int(match[1]) for match in found if match)


def _rank_of(log: Path) -> int:
    return int(log.name.removesuffix(".jsonl").rpartition(".rank_")[2])


def _quarantine(path: Path) -> Path:
    number = 1
    while (kept := path.with_name(f"{path.name}.aside_{number}")).exists():
        number += 1
    path.rename(kept)
    return kept


def _write_atomically(path: Path, content: bytes) -> None:
    atomic.write_file(path, content, partial=path.with_name(f".{path.name}.{os.getpid()}.partial"), sync=True)


GIVEN_FILE: Final = "evidence_given.jsonl"
"""The file in a run directory that stores the run's initial trajectory history, for replays."""


class RunHistory:
    """The history of completed trajectories that a run starts with and appends to.

    Attributes:
        given: The initial history, oldest first: the `warm` trajectories, then those already in the files.
        notes: One-line messages for the user about problems with the files.
    """

    def __init__(
        self, warm: Sequence[CompletedTrajectory], stem: Path | None, *, say: Say, sync_every: int
    ) -> None:
        """Load the initial trajectory history and open its log for appending.

        Args:
            warm: Warm-start trajectories from an earlier run.
            stem: The path prefix of the history files (see `HistoryStore`), or None to write nothing.
            say: Called immediately with each message for the user.

        Raises:
            UserError: If the files cannot be written.
        """
        self.notes: list[str] = []

        def note(text: str) -> None:
            self.notes.append(text)
            say(text)

        self._store = None if stem is None else HistoryStore(stem, say=note, sync_every=sync_every)
        past = () if self._store is None else self._store.past
        self.given: tuple[CompletedTrajectory, ...] = (*warm, *past)

    def content(self) -> bytes:
        """Serialize the trajectory history that the run started with, so that a replay can load it."""
        return to_log(self.given)

    def observer(self, view: ClusterView) -> Callable[[Step], None] | None:
        """Return a callback that logs finished trajectories, or None if logging is off.

        Call it after each event that the controller handles.
        """
        store = self._store
        if store is None:
            return None
        histories = Histories()

        def on_step(step: Step) -> None:
            finished = histories.on_event(step.event, view)
            if finished is not None:
                store.append(finished)

        return on_step

    def close(self) -> None:
        """Close the history log, if there is one. Idempotent."""
        if self._store is not None:
            self._store.close()


def read_given(directory: Path) -> tuple[CompletedTrajectory, ...]:
    """Load the trajectory history that a recorded run started with, or () if it had none.

    Raises:
        UserError: If the file is unreadable or corrupt.
    """
    path = directory / GIVEN_FILE
    return read_history(path) if path.exists() else ()
