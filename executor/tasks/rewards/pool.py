"""A process pool that runs a user's reward function.

As in plain Python, the function runs on a main thread and under an importable module name. Each process
handles one call at a time, so a hang or crash does not affect other calls. Processes are not tied to an event
loop, because the preflight checks and the run use different loops.
"""

import asyncio
import contextlib
import inspect
import os
import pickle
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import weakref
from collections import deque
from pathlib import Path
from typing import Any, Final, Self, TypeAlias

from executor.tasks.environments.faults import UNKNOWN
from executor.tasks.rewards import worker as _reward_worker
from executor.tasks.rewards.worker import HEADER_BYTES, framed
from executor.tasks.tools.queueing import waiting_for_slot
from executor.tasks.tools.result import EnvironmentFailed
from libra.usercode.loading import is_file, module_name
from libra.usercode.submitted import as_submitted

_IMPORT_TIMEOUT_S: Final = 900.0
"""The import timeout, which is long because the user's file may load a reward model."""
_EXIT_S: Final = 5.0
_POLL_S: Final = 0.02
_MAX_TRACKED_FILES: Final = 256
"""The cap on tracked files, since a reward function may open new files in every call."""
_Loaded: TypeAlias = tuple[inspect.Signature, str, str]
"""A function's signature, code digest and source location."""


class FailedCall(str):
    """The error message of a failed reward function call.

    Attributes:
        raised: The exception's class name, if any.
        has_place: Whether the message includes a source location.
        kind: The failure's category, from `executor.tasks.environments.faults`.
    """

    raised: str
    has_place: bool
    kind: str
    traceback: str

    def __new__(
        cls, text: str, raised: str = "", has_place: bool = False, kind: str = UNKNOWN, traceback: str = ""
    ) -> Self:
        """Create the message string and set its attributes."""
        self = super().__new__(cls, text)
        self.raised, self.has_place, self.kind, self.traceback = raised, has_place, kind, traceback
        return self


class _Worker:
    """A subprocess that runs the reward function.

    The worker has its own process group, so Ctrl-C reaches only the driver, and the worker's children exit
    with the worker.
    """

    def __init__(self) -> None:
        self.connection, theirs = socket.socketpair()
        watched, held = os.pipe()
        try:
            passed = (theirs.fileno(), watched)
            argv = (sys.executable, "-P", "-u", _reward_worker.__file__, *map(str, passed))
            self.process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, pass_fds=passed, start_new_session=True
            )
        finally:
            theirs.close()
            os.close(watched)
        self.kill = weakref.finalize(self, _kill, self.process, self.connection, held)

    def ask_blocking(self, question: Any, limit_s: float) -> Any:
        self.connection.settimeout(limit_s)
        self.connection.sendall(framed(question))
        with self.connection.makefile("rb") as incoming:
            return pickle.loads(incoming.read(int.from_bytes(incoming.read(HEADER_BYTES))))

    async def ask(self, question: Any, limit_s: float) -> Any:
        """Send a request to the process and return its reply, killing the process if none arrives.

        Raises:
            TimeoutError: If `limit_s` elapses.
            EnvironmentFailed: If the process exits.
        """
        self.connection.setblocking(False)
        try:
            async with asyncio.timeout(limit_s):
                await asyncio.get_running_loop().sock_sendall(self.connection, framed(question))
                return pickle.loads(await self._read(int.from_bytes(await self._read(HEADER_BYTES))))
        except (EOFError, ConnectionError):
            await self.end()
            raise EnvironmentFailed(f"its process ended with status {self.process.returncode}") from None
        except BaseException:
            await asyncio.sleep(0)  # Let the event loop unregister the socket before it is closed.
            self.kill()
            raise

    async def _read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            if not (more := await asyncio.get_running_loop().sock_recv(self.connection, count - len(data))):
                raise EOFError
            data += more
        return data

    async def end(self) -> None:
        """Let the process exit normally and flush its files, then kill anything that remains."""
        self.connection.close()
        try:
            for _ in range(round(_EXIT_S / _POLL_S)):
                if self.process.poll() is not None:
                    break
                await asyncio.sleep(_POLL_S)
        finally:
            self.kill()


def _kill(process: subprocess.Popen[bytes], connection: socket.socket, pipe: int) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    connection.close()
    os.close(pipe)  # This kills the children of a process that has already exited.
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(_EXIT_S)


class RewardPool:
    """A pool of processes that run the reward function `attribute` from the file or module `source`.

    The pool starts with one process. It adds another when a call has queued for as long as the first process
    took to start, so a fast function uses only one.

    Raises:
        EnvironmentFailed: If the function cannot be loaded.
    """

    def __init__(self, source: str, attribute: str) -> None:
        module, folders = self._importable(Path(source).resolve()) if is_file(source) else (source, [])
        self._greeting = ([*map(os.path.abspath, sys.path), *folders], module, source, attribute)
        began_s, worker = time.monotonic(), _Worker()
        try:
            loaded = worker.ask_blocking(self._greeting, _IMPORT_TIMEOUT_S)
        except TimeoutError:
            loaded = f"importing {source} took more than {_IMPORT_TIMEOUT_S:g} s"
        except (EOFError, ConnectionError):
            loaded = f"importing {source} ended its process"
        self.signature, self.digest, self.place = _checked(loaded, worker)
        self._start_s = time.monotonic() - began_s
        self._idle = [worker]
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._num_busy = self._num_starting = 0
        self._is_written: dict[str, bool] = {}

    def files_read(self) -> list[str]:
        """Return the user files that the reward function has read but never written."""
        return [path for path, is_written in self._is_written.items() if not is_written]

    def _importable(self, path: Path) -> tuple[str, list[str]]:
        """Return a module name under which any process can import the file, and the folders for `sys.path`.

        Processes that the file spawns import it by name. So if another module already has the file's name,
        this writes a differently named module that executes the file.
        """
        if (name := module_name(str(path))) == path.stem:
            return name, [str(path.parent)]
        folder, source = tempfile.mkdtemp(prefix="libra-reward-"), str(as_submitted(path))
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        Path(folder, f"{name}.py").write_text(
            f"__file__ = {str(path)!a}\n"
            f"exec(compile(__import__('pathlib').Path({source!a}).read_bytes(), {source!a}, 'exec'))\n"
        )
        return name, [str(path.parent), folder]

    async def call(self, arguments: dict[str, Any], limit_s: float) -> dict[str, Any] | str:
        """Call the reward function in a worker and return its scores or an error message.

        Raises:
            TimeoutError: If `limit_s` elapses.
            EnvironmentFailed: If the worker exits or cannot start.
        """
        with waiting_for_slot():
            worker = await self._idle_worker() or await self._new_worker()
        self._num_busy += 1
        try:
            answer, read, written = await worker.ask(arguments, limit_s)
        finally:
            self._num_busy -= 1
        if len(self._is_written) < _MAX_TRACKED_FILES:
            self._is_written = dict.fromkeys(read, False) | self._is_written | dict.fromkeys(written, True)
        self._idle.append(worker)
        while self._waiting:
            if not (waiter := self._waiting.popleft()).done():
                waiter.set_result(None)
                break
        return FailedCall(*answer) if isinstance(answer, tuple) else answer

    async def _idle_worker(self) -> _Worker | None:
        """Wait for an idle worker, or return None if a new worker should be started instead."""
        waited_s = 0.0
        while True:
            while self._idle:
                if (worker := self._idle.pop()).process.poll() is None:
                    return worker
                worker.kill()
            # While the only process is still starting, it is too early to know whether more are needed.
            if waited_s >= self._start_s if self._num_busy else not self._num_starting:
                return None
            began_s = time.monotonic()
            self._waiting.append(waiter := asyncio.get_running_loop().create_future())
            was_busy = self._num_busy
            try:
                await asyncio.wait([waiter], timeout=self._start_s)
            finally:
                waiter.cancel()
            waited_s += time.monotonic() - began_s if was_busy else 0.0

    async def _new_worker(self) -> _Worker:
        worker = _Worker()
        self._num_starting += 1
        try:
            _checked(await worker.ask(self._greeting, _IMPORT_TIMEOUT_S), worker)
        except TimeoutError:
            raise EnvironmentFailed(f"importing it took more than {_IMPORT_TIMEOUT_S:g} s") from None
        finally:
            self._num_starting -= 1
        return worker

    async def close(self) -> None:
        """Stop the idle processes. A busy process is killed when its call is cancelled."""
        idle, self._idle = self._idle, []
        await asyncio.gather(*(worker.end() for worker in idle))


def _checked(loaded: _Loaded | str, worker: _Worker) -> _Loaded:
    if isinstance(loaded, str):
        worker.kill()
        raise EnvironmentFailed(loaded)
    return loaded
