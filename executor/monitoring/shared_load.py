"""Lets routers in several processes share how much work each has put on each rollout replica.

    rank_<R>.json    the load from router R, written only by that process
    rank_<R>.lock    locked while that process runs, to reject a second process with its rank

These files are in one directory. A separate thread replaces them atomically, so routing never waits for I/O.

A peer's load expires if its file is unchanged, or the file server hangs, for the time to live (TTL). An
unreadable file is reported once and left in place, and its previous content counts until it expires.

Expiry uses the reader's monotonic clock, never the files' `updated_s` field. Only for a newly seen file does
the age come from its mtime, relative to our own file's. A jump in the server's clock can therefore hide a
peer for one heartbeat, or keep a dead peer for one TTL.
"""

import asyncio
import json
import os
import re
import secrets
import socket
import stat
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias, cast

from executor.storage.run_folder import RunFolder
from executor.system.clock import SystemClock
from libra.core import events as ev
from libra.core.errors import Key, UserError
from libra.core.ids import ReplicaId
from libra.core.ports import Emit
from libra.core.views import ClusterView
from libra.job.resolved import Resolved
from libra.job.router_files import SharedLoadSettings, shared_load_settings
from libra.system import atomic
from libra.system.locks import take_lock

VERSION: Final = 1
_NAME: Final = re.compile(r"rank_(0|[1-9][0-9]*)\.json")
MAX_BYTES: Final = 1_000_000
"""The maximum size of a load file, enough for ten thousand replicas."""
MAX_COUNT: Final = 100_000
"""The maximum load that a process may report per replica. An engine runs only a few hundred requests at once,
and the index of replicas by load grows with the largest count.
"""
_CLOSE_S: Final = 2.0
"""The shutdown timeout for an unresponsive file server, after which the file is left to expire."""

Counts: TypeAlias = dict[ReplicaId, tuple[int, int]]
"""For each replica, the number of trajectories assigned to it and of turns in flight. Replicas with neither
are omitted.
"""


@dataclass(frozen=True, slots=True)
class Told:
    """The parsed file in which a router reports how much work it has put on each replica.

    Attributes:
        writer: A unique ID of the writing process instance.
        beat: A counter that increases with each write.
    """

    writer: str
    beat: int
    counts: Counts


@dataclass(slots=True)
class _Seen:
    told: Told
    since_s: float


@dataclass(frozen=True, slots=True)
class Reading:
    """The result of exchanging per-replica load counts with the routers in other processes.

    Attributes:
        peers: The total load of all unexpired peers, or None if not read.
        news: Messages for the user.
    """

    peers: Counts | None
    news: tuple[str, ...]


class UnusableError(Exception):
    """Raised when a peer's load file is damaged or has an unsupported version."""


class LoadFiles:
    """A thread-safe reader and writer of the files in which routers share their load on each replica.

    Operations run one at a time.
    """

    def __init__(self, folder: Path, rank: int, *, ttl_s: float, clock: SystemClock) -> None:
        self.ttl_s = ttl_s
        self._folder, self._rank, self._clock = folder, rank, clock
        self._path = folder / f"rank_{rank}.json"
        self._partial = folder / f"rank_{rank}.json.partial"
        self._host = socket.gethostname()
        self._writer = f"{self._host}-{os.getpid()}-{secrets.token_hex(4)}"
        self._beat = 0
        self._written_ns = 0
        self._seen: dict[str, _Seen] = {}
        self._said: dict[str, str] = {}
        self._lock = threading.Lock()
        self._closed = False

    def exchange(self, counts: Counts, *, read: bool) -> Reading:
        """Write this router's load and, if `read`, read its peers'. Disk errors are returned as messages."""
        with self._lock:
            news: list[str] = []
            if self._closed:
                return Reading(None, ())
            try:
                self._write(counts)
                self._said.pop("", None)
            except OSError as error:
                self._report_once(
                    "", f"{self._path}: cannot be written ({error.strerror}); tried again", news
                )
            peers = self._read(news) if read else None
            return Reading(peers, tuple(news))

    def close(self) -> None:
        """Delete this router's load file and stop writing it. Safe to call twice."""
        free = self._lock.acquire(timeout=_CLOSE_S)
        self._closed = True
        if free:
            self.remove()
            self._lock.release()

    def remove(self) -> None:
        """Delete this rank's load files, including those left by an earlier process."""
        for path in (self._path, self._partial):
            with suppress(OSError):
                path.unlink()

    def _write(self, counts: Counts) -> None:
        self._beat += 1
        payload = {
            "version": VERSION,
            "writer": self._writer,
            "rank": self._rank,
            "pid": os.getpid(),
            "host": self._host,
            "updated_s": self._clock.unix_s(),
            "beat": self._beat,
            "counts": {str(replica_id): list(pair) for replica_id, pair in sorted(counts.items())},
        }
        atomic.write_file(self._path, json.dumps(payload), partial=self._partial)
        self._written_ns = self._path.stat().st_mtime_ns

    def _read(self, news: list[str]) -> Counts:
        now_s = self._clock.monotonic_s()
        try:
            names = sorted(entry for entry in os.listdir(self._folder) if _NAME.fullmatch(entry))
            self._seen = {name: seen for name, seen in self._seen.items() if name in names}
            self._said.pop("/", None)
        except OSError as error:
            self._report_once("/", f"{self._folder}: cannot be read ({error.strerror}); tried again", news)
            names = []
        for name in names:
            if name != self._path.name:
                self._read_peer(name, now_s, news)
        resident: Counter[ReplicaId] = Counter()
        turns: Counter[ReplicaId] = Counter()
        for seen in self._seen.values():
            if now_s - seen.since_s < self.ttl_s:
                for replica_id, (num_resident, num_turns) in seen.told.counts.items():
                    resident[replica_id] += num_resident
                    turns[replica_id] += num_turns
        return {replica_id: (resident[replica_id], turns[replica_id]) for replica_id in sorted(resident)}

    def _read_peer(self, name: str, now_s: float, news: list[str]) -> None:
        try:
            content, mtime_ns = _read_with_mtime(self._folder / name)
            told = parse(content, int(name.removeprefix("rank_").removesuffix(".json")))
        except FileNotFoundError:  # Its writer has just exited.
            self._seen.pop(name, None)
            return
        except (OSError, UnusableError) as error:
            why = str(error.strerror if isinstance(error, OSError) else error)
            self._report_once(name, f"{self._folder / name}: {why}; its load is not counted", news)
            return
        self._said.pop(name, None)
        seen = self._seen.get(name)
        if seen is None:
            age_s = max(0.0, (self._written_ns - mtime_ns) / 1e9)
            self._seen[name] = _Seen(told, now_s - age_s)
        elif (told.writer, told.beat) != (seen.told.writer, seen.told.beat):
            self._seen[name] = _Seen(told, now_s)

    def _report_once(self, about: str, line: str, news: list[str]) -> None:
        if self._said.get(about) != line:
            self._said[about] = line
            news.append(line)


def parse(content: bytes, rank: int) -> Told:
    """Parse and validate the load file of `rank`. Raises UnusableError."""
    try:
        fields: Any = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise UnusableError("is damaged (no JSON)") from error
    if not isinstance(fields, dict):
        raise UnusableError("is damaged (no mapping)")
    payload = cast("dict[str, Any]", fields)
    if payload.get("version") != VERSION:
        raise UnusableError(f"has version {payload.get('version')!r:.20}, this program reads {VERSION}")
    writer, beat, counts = payload.get("writer"), payload.get("beat"), payload.get("counts")
    if payload.get("rank") != rank or not isinstance(writer, str) or not isinstance(beat, int):
        raise UnusableError("is damaged (rank, writer or beat)")
    if not isinstance(counts, dict):
        raise UnusableError("is damaged (counts)")
    return Told(writer, beat, dict(_pairs(cast("dict[str, Any]", counts))))


def _pairs(counts: Mapping[str, Any]) -> Iterator[tuple[ReplicaId, tuple[int, int]]]:
    for name, pair in counts.items():
        numbers = cast("list[Any]", pair) if isinstance(pair, list) else []
        if not re.fullmatch(r"[0-9]{1,9}", name) or len(numbers) != 2:
            raise UnusableError("is damaged (counts)")
        if not all(type(number) is int and 0 <= number <= MAX_COUNT for number in numbers):
            raise UnusableError(f"is damaged (replica {name} has {numbers!r:.40})")
        yield ReplicaId(int(name)), (numbers[0], numbers[1])


_NO_FILE: Final = "is damaged (no file, or too long)"


def _open_nonblocking(path: str, flags: int) -> int:
    """Open a regular file without blocking, as an `opener` for `open`.

    Directories are rejected here, because `open` would leak their descriptor.
    """
    descriptor = os.open(path, flags | os.O_NONBLOCK)
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        return descriptor
    os.close(descriptor)
    raise UnusableError(_NO_FILE)


def _read_with_mtime(path: Path) -> tuple[bytes, int]:
    """Return a file's content and mtime in ns from one open, without blocking on a named pipe."""
    with open(path, "rb", opener=_open_nonblocking) as file:
        known = os.fstat(file.fileno())
        if known.st_size > MAX_BYTES:
            raise UnusableError(_NO_FILE)
        return file.read(MAX_BYTES), known.st_mtime_ns


@contextmanager
def open_load_files(folder: Path, rank: int, ttl_s: float) -> Iterator[LoadFiles]:
    """Lock `rank` in the shared load directory and yield its `LoadFiles`. Raises UserError."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        lock = take_lock(folder / f"rank_{rank}.lock")
    except OSError as error:
        raise UserError(
            f"{folder}: cannot be written ({error.strerror}); give another cmlfq_shared_load_dir"
        ) from error
    if lock is None:
        raise UserError(
            f"{folder}: another process reports the load of rank {rank} there",
            fix=("give each its own ", Key("executor.rank")),
        )
    files = LoadFiles(folder, rank, ttl_s=ttl_s, clock=SystemClock())
    try:
        files.remove()
        yield files
    finally:
        files.close()
        with suppress(OSError):
            (folder / f"rank_{rank}.lock").unlink()
        lock.let_go()


LOOK_S: Final = 1.0
"""The interval between checks of this router's load for changes, which limits writes to one per second."""

Aside: TypeAlias = Callable[[Callable[[], Reading]], Awaitable[Reading]]
"""A callable that runs a function off the event loop, such as `asyncio.to_thread`."""


class SharedLoad:
    """A background task that exchanges per-replica trajectory and turn counts with other routers.

    Its memory use depends on the numbers of replicas and routers, not on the length of the run.
    """

    def __init__(
        self,
        files: LoadFiles,
        view: ClusterView,
        emit: Emit,
        say: Callable[[str], None],
        *,
        heartbeat_s: float,
        aside: Aside = asyncio.to_thread,
    ) -> None:
        self._files, self._view, self._emit, self._say = files, view, emit, say
        self._heartbeat_s, self._aside = heartbeat_s, aside
        self._told: Counts = {}

    async def run(self) -> None:
        """Periodically write this router's load and read its peers', until cancelled.

        A change in this router's load is also written between heartbeats.
        """
        now_s = asyncio.get_running_loop().time
        due_s = now_s()
        written: Counts | None = None
        while True:
            counts, beat = self._counts(), now_s() >= due_s
            if beat:
                due_s = now_s() + self._heartbeat_s
            if beat or counts != written:
                await self._exchange(counts, beat)
                written = counts
            await asyncio.sleep(LOOK_S)

    def _counts(self) -> Counts:
        return {
            replica.replica_id: (replica.num_resident, replica.num_turns)
            for replica in self._view.replicas.values()
            if replica.num_resident or replica.num_turns
        }

    async def _exchange(self, counts: Counts, read: bool) -> None:
        work = asyncio.ensure_future(self._aside(lambda: self._files.exchange(counts, read=read)))
        done, _ = await asyncio.wait({work}, timeout=self._files.ttl_s)
        if not done:
            self._say("the directory of shared loads does not answer; other routers' loads are not counted")
            self._emit_peer_loads({})
        reading = await work
        for line in reading.news:
            self._say(line)
        if reading.peers is not None:
            self._emit_peer_loads(reading.peers)

    def _emit_peer_loads(self, peers: Counts) -> None:
        if peers != self._told:
            self._told = peers
            pairs = peers.values()
            self._emit(
                ev.PeerLoadsSampled(
                    tuple(peers), tuple(pair[0] for pair in pairs), tuple(p[1] for p in pairs)
                )
            )


def settings_of(resolved: Resolved) -> SharedLoadSettings | None:
    """Return the router's load-sharing settings, or None if sharing is off. Raises UserError."""
    return shared_load_settings(resolved.policies["routing"].config)


@contextmanager
def load_files_of(resolved: Resolved, folder: RunFolder, rank: int) -> Iterator[LoadFiles | None]:
    """Yield this rank's `LoadFiles`, or None if the router does not share load. Raises UserError."""
    settings = settings_of(resolved)
    if settings is None:
        yield None
        return
    with open_load_files(settings.folder(folder.logs), rank, settings.ttl_s) as files:
        yield files
