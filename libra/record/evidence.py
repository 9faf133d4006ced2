"""Stores the trajectory history that learning routers carry from run to run.

    <stem>.rank_<R>.jsonl    an append-only log that one writer, rank R, keeps: a line per completed trajectory
    <stem>.json              a snapshot: the last `MAX_TRAJECTORIES` of all logs, made by rank 0 when it closes

A log's header gives its version and the number of its first line. The snapshot records how far it covers each log, so
nothing counts twice. Files hold trajectories and no prefix trees, which each reader builds under its own settings.
Ranks may write concurrently; the caller ensures one writer for each rank.

A killed process loses no line, and a crashed machine at most `SYNC_EVERY`. A damaged file or one of an unknown
version is renamed and reported, and the run starts without it.
"""

import json
import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from libra.core.errors import UserError
from libra.core.ids import PromptId, ToolStatus
from libra.core.step import Step
from libra.core.views import ClusterView
from libra.policies.causal.history import CompletedTrajectory, Histories, ToolReturn
from libra.system import atomic

VERSION: Final = 1
"""Every earlier version is read too. A resumed run appends to its log, so a new key needs a default."""
LOG_FORMAT: Final = "libra evidence log"
SNAPSHOT_FORMAT: Final = "libra evidence snapshot"


class DamagedError(ValueError):
    """A file that is no evidence, of another version, or not as it was written; the text says which."""


class Log(NamedTuple):
    """first: number of its first line. num_bytes: up to the end of the last whole line."""

    first: int
    trajectories: list[CompletedTrajectory]
    num_bytes: int


class Snapshot(NamedTuple):
    """folded: by rank, the number of the first line of its log that is not in here."""

    folded: dict[int, int]
    trajectories: list[CompletedTrajectory]


def log_header(first: int = 0) -> bytes:
    """The first line of a log."""
    return _line({"format": LOG_FORMAT, "version": VERSION, "first": first})


def to_line(trajectory: CompletedTrajectory) -> bytes:
    """A trajectory's line, its end included."""
    return _line(_plain(trajectory))


def to_log(trajectories: Iterable[CompletedTrajectory]) -> bytes:
    """A whole log."""
    return b"".join([log_header(), *map(to_line, trajectories)])


def parse_log(content: bytes) -> Log:
    """Read a log. What follows its last whole line was being written when the writer died, and is left out.

    So is a last line that is none: pages reach a disk in any order. Raises DamagedError for anything else.
    """
    lines = content.split(b"\n")
    lines.pop()  # empty, or a line without its end
    if not lines:
        return Log(0, [], 0)
    header = _object(lines[0], "its first line")
    _check(header, LOG_FORMAT)
    first = _count(header.get("first"), "the number of its first line")
    num_bytes = len(lines[0]) + 1
    trajectories: list[CompletedTrajectory] = []
    for number, line in enumerate(lines[1:], 2):
        try:
            trajectories.append(_trajectory(_object(line, f"line {number}"), f"line {number}"))
        except DamagedError:
            if number == len(lines):
                break
            raise
        num_bytes += len(line) + 1
    return Log(first, trajectories, num_bytes)


def to_snapshot(snapshot: Snapshot) -> bytes:
    """The content of a snapshot."""
    return _line(
        {
            "format": SNAPSHOT_FORMAT,
            "version": VERSION,
            "folded": {str(rank): number for rank, number in sorted(snapshot.folded.items())},
            "trajectories": [_plain(trajectory) for trajectory in snapshot.trajectories],
        }
    )


def parse_snapshot(content: bytes) -> Snapshot:
    """Read a snapshot. Raises DamagedError."""
    found = _object(content, "its content")
    _check(found, SNAPSHOT_FORMAT)
    folded: Any = found.get("folded")
    rows: Any = found.get("trajectories")
    if not isinstance(folded, dict) or not isinstance(rows, list):
        raise DamagedError("it lacks its trajectories")
    ranks: dict[int, int] = {}
    for rank, number in cast(dict[str, Any], folded).items():
        if not rank.isdecimal():
            raise DamagedError(f"rank {rank!r} is not a number")
        ranks[int(rank)] = _count(number, f"the count of rank {rank}")
    trajectories = [_trajectory(row, f"trajectory {i}") for i, row in enumerate(cast(list[Any], rows))]
    return Snapshot(ranks, trajectories)


def _plain(trajectory: CompletedTrajectory) -> dict[str, Any]:
    return {
        "prompt_id": trajectory.prompt_id,
        "prompt_tokens": trajectory.prompt_tokens,
        "output_tokens": trajectory.output_tokens,
        "returns": [[r.tool, str(r.status), r.payload_tokens, r.output_tokens] for r in trajectory.returns],
    }


def _line(value: Mapping[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"


def _object(content: bytes, what: str) -> dict[str, Any]:
    try:
        found: Any = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise DamagedError(f"{what} is not JSON") from error
    if not isinstance(found, dict):
        raise DamagedError(f"{what} is not an object")
    return cast(dict[str, Any], found)


def _check(header: Mapping[str, Any], wanted: str) -> None:
    if header.get("format") != wanted:
        raise DamagedError(f"it is not a {wanted}")
    if header.get("version") not in range(1, VERSION + 1):
        raise DamagedError(f"it is of version {header.get('version')!r}, this program reads {VERSION}")


def _count(value: Any, what: str) -> int:
    if type(value) is not int or not 0 <= value < 2**53:
        raise DamagedError(f"{what} is not a count")
    return value


def _trajectory(row: Any, where: str) -> CompletedTrajectory:
    try:
        total = _count(row["output_tokens"], where)
        returns = tuple(_tool_return(item, where) for item in row["returns"])
        prompt_id = row["prompt_id"]
        if type(prompt_id) is not int:
            raise DamagedError(f"{where} is not a trajectory")
        return CompletedTrajectory(PromptId(prompt_id), _count(row["prompt_tokens"], where), total, returns)
    except (KeyError, TypeError, ValueError) as error:
        raise DamagedError(f"{where} is not a trajectory") from error


def _tool_return(item: Any, where: str) -> ToolReturn:
    tool, status, payload_tokens, output_tokens = item
    if not isinstance(tool, str):
        raise DamagedError(f"{where} names no tool")
    return ToolReturn(tool, ToolStatus(status), _count(payload_tokens, where), _count(output_tokens, where))


MAX_TRAJECTORIES: Final = 20_000
"""Kept of the past: about 10 MB of text and a second of reading; a policy's trees forget sooner."""

SYNC_EVERY: Final = 256
"""A forced write takes some ms on a disk: a few per thousand of what so many trajectories take to generate."""

Say = Callable[[str], None]


def snapshot_file(stem: Path) -> Path:
    """`<stem>.json`."""
    return stem.with_name(f"{stem.name}.json")


def log_file(stem: Path, rank: int) -> Path:
    """`<stem>.rank_<R>.jsonl`."""
    return stem.with_name(f"{stem.name}.rank_{rank}.jsonl")


def evidence_files(path: Path) -> list[Path]:
    """What `read_evidence` reads, in order: one log, or the snapshot and all logs of a stem."""
    if path.suffix == ".jsonl":
        return [path]
    stem = path.with_suffix("") if path.suffix == ".json" else path
    found = [log_file(stem, rank) for rank in _ranks(stem)]
    snapshot = snapshot_file(stem)
    return [snapshot, *found] if snapshot.exists() or not found else found


def read_evidence(path: Path) -> tuple[CompletedTrajectory, ...]:
    """Evidence that was asked for by name, oldest first; nothing is written. Raises UserError where there is none.

    path: of a log, of a snapshot, or the stem of both.
    """
    files = evidence_files(path)
    try:
        if path.suffix == ".jsonl":
            return tuple(_bounded(parse_log(path.read_bytes()).trajectories))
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
    return tuple(_joined(snapshot, logs))


class EvidenceStore:
    """One writer of the files. `past`: what they held when it was opened, oldest first."""

    def __init__(self, stem: Path, *, rank: int = 0, say: Say, sync_every: int = SYNC_EVERY) -> None:
        """Read what is there and make the log ready. Raises UserError where it cannot be written."""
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
        """Add one to the log. A disk that takes no more ends the writing, which is said once; the run goes on."""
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
            self._give_up(error)

    def close(self) -> None:
        """Force the log to the disk; as rank 0, make the snapshot. Harmless a second time."""
        if self._log is None:
            return
        try:
            os.fsync(self._log)
            os.close(self._log)
            self._log = None
            if self._rank == 0:
                snapshot, logs = self._read_files()
                folded = snapshot.folded | {r: log.first + len(log.trajectories) for r, log in logs.items()}
                joined = Snapshot(folded, list(_joined(snapshot, logs)))
                _write_whole(snapshot_file(self._stem), to_snapshot(joined))
        except OSError as error:
            self._give_up(error)

    def _give_up(self, error: OSError) -> None:
        self._say(f"{self._stem}: evidence is no longer written ({error.strerror})")
        if self._log is not None:
            with suppress(OSError):
                os.close(self._log)
            self._log = None

    def _read(self) -> tuple[CompletedTrajectory, ...]:
        snapshot, logs = self._read_files()
        self._own = logs.get(self._rank, Log(0, [], 0))
        self._num_folded = snapshot.folded.get(self._rank, 0)
        return tuple(_joined(snapshot, logs))

    def _read_files(self) -> tuple[Snapshot, dict[int, Log]]:
        snapshot = Snapshot({}, [])
        logs: dict[int, Log] = {}
        for file in evidence_files(self._stem):
            try:
                content = file.read_bytes()
                if file.suffix == ".json":
                    snapshot = parse_snapshot(content)
                else:
                    logs[_rank_of(file)] = parse_log(content)
            except FileNotFoundError:
                continue  # no snapshot yet
            except DamagedError as error:
                kept = _set_aside(file)
                self._say(f"{file}: not used, {error}; kept as {kept.name}, and the run starts without it")
        return snapshot, logs

    def _open_log(self) -> int:
        """The own log, ready for the next line: without what the snapshot has, and without half a line."""
        path = log_file(self._stem, self._rank)
        own, num_folded = self._own, self._num_folded
        if own.first < num_folded or not own.num_bytes:
            first = max(own.first, num_folded)
            left = own.trajectories[num_folded - own.first :] if own.num_bytes else []
            _write_whole(path, b"".join([log_header(first), *map(to_line, left)]))
        file = os.open(path, os.O_WRONLY | os.O_APPEND)
        if own.first >= num_folded and own.num_bytes:
            os.ftruncate(file, own.num_bytes)
        return file


def _bounded(trajectories: Iterable[CompletedTrajectory]) -> deque[CompletedTrajectory]:
    return deque(trajectories, MAX_TRAJECTORIES)


def _joined(snapshot: Snapshot, logs: dict[int, Log]) -> deque[CompletedTrajectory]:
    """The snapshot's, then of each log, by rank, what the snapshot has not."""
    joined = _bounded(snapshot.trajectories)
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


def _set_aside(path: Path) -> Path:
    number = 1
    while (kept := path.with_name(f"{path.name}.aside_{number}")).exists():
        number += 1
    path.rename(kept)
    return kept


def _write_whole(path: Path, content: bytes) -> None:
    atomic.write_file(path, content, partial=path.with_name(f".{path.name}.{os.getpid()}.partial"), sync=True)


GIVEN_FILE: Final = "evidence_given.jsonl"
"""In a run directory: the evidence that the run started with, as a log. A replay gives it again."""


class RunEvidence:
    """The history that one run starts from and adds to.

    given: oldest first, an earlier run's before that of the files that this one goes on with. notes: what a person
    should know of the files, a line each.
    """

    def __init__(
        self, warm: Sequence[CompletedTrajectory], stem: Path | None, *, say: Say, sync_every: int
    ) -> None:
        """warm: to begin with. stem: of the files to go on with, None to write none; see `EvidenceStore`.

        say: hears each note at once. Raises UserError.
        """
        self.notes: list[str] = []

        def note(text: str) -> None:
            self.notes.append(text)
            say(text)

        self._store = None if stem is None else EvidenceStore(stem, say=note, sync_every=sync_every)
        past = () if self._store is None else self._store.past
        self.given: tuple[CompletedTrajectory, ...] = (*warm, *past)

    def content(self) -> bytes:
        """What `GIVEN_FILE` holds."""
        return to_log(self.given)

    def observer(self, view: ClusterView) -> Callable[[Step], None] | None:
        """What to call with each step that the controller has just made; None where nothing is written."""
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
        """Nothing more comes. Harmless a second time."""
        if self._store is not None:
            self._store.close()


def read_given(directory: Path) -> tuple[CompletedTrajectory, ...]:
    """The evidence that a recorded run started with; nothing where it had none. Raises UserError."""
    path = directory / GIVEN_FILE
    return read_evidence(path) if path.exists() else ()
