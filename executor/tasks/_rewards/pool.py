"""Processes that run a user's reward function as plain Python would: on a main thread, under an importable name.

A process takes one call at a time, so a call that hangs or crashes is ended without harm to the others. Processes
belong to no event loop, because the checks before a run and the run itself each have their own.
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

from executor.tasks._rewards import worker as _reward_worker
from executor.tasks._rewards.worker import HEADER_BYTES, framed
from executor.tasks.tools.queueing import waiting_for_slot
from executor.tasks.tools.result import EnvironmentFailed
from libra.system._usercode.loading import is_file, module_name
from libra.system._usercode.submitted import as_submitted

_IMPORT_S: Final = 900.0
"""The file may load a reward model."""
_EXIT_S: Final = 5.0
_POLL_S: Final = 0.02
_MOST_FILES: Final = 256
"""A function may open new files for every call."""
_Loaded: TypeAlias = tuple[inspect.Signature, str, str]
"""A function's signature, digest and place."""


class FailedCall(str):
    """Why a call returned nothing. raised: the name of its exception's class, if any. has_place: it says where."""

    raised: str
    has_place: bool

    def __new__(cls, text: str, raised: str = "", has_place: bool = False) -> Self:
        """Make the text, with its data."""
        self = super().__new__(cls, text)
        self.raised, self.has_place = raised, has_place
        return self


class _Worker:
    """One process, with its own process group: Ctrl-C is for the driver, and its children end with it."""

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
        """Raises TimeoutError, or EnvironmentFailed if the process ended. It is killed unless it answers."""
        self.connection.setblocking(False)
        try:
            async with asyncio.timeout(limit_s):
                await asyncio.get_running_loop().sock_sendall(self.connection, framed(question))
                return pickle.loads(await self._read(int.from_bytes(await self._read(HEADER_BYTES))))
        except (EOFError, ConnectionError):
            await self.end()
            raise EnvironmentFailed(f"its process ended with status {self.process.returncode}") from None
        except BaseException:
            await asyncio.sleep(0)  # The loop stops watching the socket before it is closed.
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
        """Let it exit as a program does, with its files flushed, and kill what is left."""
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
    os.close(pipe)  # This ends the children of a process that has exited.
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(_EXIT_S)


class RewardPool:
    """source: a file or a module. Starts one process now. Raises EnvironmentFailed.

    Another starts when a call has waited as long as a start takes, so a quick function keeps to one process.
    """

    def __init__(self, source: str, attribute: str) -> None:
        module, folders = self._importable(Path(source).resolve()) if is_file(source) else (source, [])
        self._greeting = ([*map(os.path.abspath, sys.path), *folders], module, source, attribute)
        began_s, worker = time.monotonic(), _Worker()
        try:
            loaded = worker.ask_blocking(self._greeting, _IMPORT_S)
        except TimeoutError:
            loaded = f"importing {source} took more than {_IMPORT_S:g} s"
        except (EOFError, ConnectionError):
            loaded = f"importing {source} ended its process"
        self.signature, self.digest, self.place = _checked(loaded, worker)
        self._start_s = time.monotonic() - began_s
        self._idle = [worker]
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._num_busy = self._num_starting = 0
        self._is_written: dict[str, bool] = {}

    def files_read(self) -> list[str]:
        """Return the user's files that calls have opened, and never written."""
        return [path for path, is_written in self._is_written.items() if not is_written]

    def _importable(self, path: Path) -> tuple[str, list[str]]:
        """Return a name under which any process can import the file, and the folders to add to `sys.path`.

        A file whose own name is taken gets a stub, because the processes that it spawns import it by name.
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
        """Return the scores, or why there is none. Raises TimeoutError and EnvironmentFailed."""
        with waiting_for_slot():
            worker = await self._idle_worker() or await self._new_worker()
        self._num_busy += 1
        try:
            answer, read, written = await worker.ask(arguments, limit_s)
        finally:
            self._num_busy -= 1
        if len(self._is_written) < _MOST_FILES:
            self._is_written = dict.fromkeys(read, False) | self._is_written | dict.fromkeys(written, True)
        self._idle.append(worker)
        while self._waiting:
            if not (waiter := self._waiting.popleft()).done():
                waiter.set_result(None)
                break
        return FailedCall(*answer) if isinstance(answer, tuple) else answer

    async def _idle_worker(self) -> _Worker | None:
        """Wait for a process to become idle. None if starting another is better."""
        waited_s = 0.0
        while True:
            while self._idle:
                if (worker := self._idle.pop()).process.poll() is None:
                    return worker
                worker.kill()
            # While the only process is still starting, nothing is known about the need for more.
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
            _checked(await worker.ask(self._greeting, _IMPORT_S), worker)
        except TimeoutError:
            raise EnvironmentFailed(f"importing it took more than {_IMPORT_S:g} s") from None
        finally:
            self._num_starting -= 1
        return worker

    async def close(self) -> None:
        """End the idle processes. A busy one is ended when its call is cancelled."""
        idle, self._idle = self._idle, []
        await asyncio.gather(*(worker.end() for worker in idle))


def _checked(loaded: _Loaded | str, worker: _Worker) -> _Loaded:
    if isinstance(loaded, str):
        worker.kill()
        raise EnvironmentFailed(loaded)
    return loaded
