"""A pool of persistent local worker processes, which run `frames.serve`.

Each worker handles one request at a time, so a hang or crash affects no other request. A worker needs no
`Channel`, and so is not tied to an event loop. The preflight checks and the run use different loops.
"""

import asyncio
import contextlib
import fcntl
import json
import os
import signal
import socket
import subprocess
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from executor.tasks.workers.channel import WorkerLost
from executor.tasks.workers.frames import read_frame, receive_frame, request_frame

_EXIT_S: Final = 5.0
_POLL_S: Final = 0.02


class StartFailed(Exception):
    """An error raised if a worker fails, exits or times out while handling its initialization request."""


@dataclass(frozen=True, slots=True)
class WorkerSpec:
    """The command and initialization request with which a `WorkerPool` starts each worker process.

    Attributes:
        greeting: The first request, which sets the worker up. A string in reply is an error message.
        setup: What the worker does with the greeting, for error messages, such as "importing rewards.py".
        env: Environment variables to set on top of the driver's.
        is_quiet: Whether to discard the worker's stdout and stderr, instead of sharing the driver's.
    """

    argv: Sequence[str]
    greeting: Any
    setup: str
    setup_limit_s: float
    env: Mapping[str, str] = field(default_factory=dict)
    is_quiet: bool = False


class _Worker:
    """A worker in its own process group, so that Ctrl-C reaches only the driver."""

    def __init__(self, spec: WorkerSpec) -> None:
        self.connection, theirs = socket.socketpair()
        watched, held = os.pipe()
        try:
            output = subprocess.DEVNULL if spec.is_quiet else None
            self.process = subprocess.Popen(
                spec.argv,
                stdin=theirs.fileno(),
                stdout=output,
                stderr=output,
                env={**os.environ, **spec.env},
                pass_fds=[watched],
                start_new_session=True,
            )
            # When `held` closes, as at the driver's death, the kernel kills the group with SIGIO, even in C code.
            fcntl.fcntl(watched, fcntl.F_SETOWN, -self.process.pid)
            fcntl.fcntl(watched, fcntl.F_SETFL, os.O_ASYNC)
        finally:
            theirs.close()
            os.close(watched)
        self.kill = weakref.finalize(self, _kill, self.process, self.connection, held)

    async def ask(self, request: Any, limit_s: float) -> Any:
        """Send a request and return the reply. The worker is killed if none arrives."""
        self.connection.setblocking(False)
        try:
            async with asyncio.timeout(limit_s):
                await asyncio.get_running_loop().sock_sendall(self.connection, request_frame(0, request))
                return json.loads((await read_frame(self._read_exactly))[1])
        except (EOFError, ConnectionError, ValueError):
            await self.end()
            raise WorkerLost(self.process.returncode) from None
        except BaseException:
            await asyncio.sleep(0)  # Let the event loop unregister the socket before it is closed.
            self.kill()
            raise

    async def _read_exactly(self, count: int) -> bytes:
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


class WorkerPool:
    """Starts worker processes on demand, and reuses them. There are at most as many as concurrent requests.

    Args:
        queueing: Returns a context manager that encloses each request's wait for a worker.
    """

    def __init__(
        self,
        spec: WorkerSpec,
        queueing: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self._spec, self._queueing = spec, queueing
        self._idle: list[_Worker] = []
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._num_busy = self._num_starting = 0
        self._start_s = 0.0

    def start_first(self) -> Any:
        """Start the first worker synchronously, and return its initialization reply, or raise StartFailed.

        From then on, the pool adds a worker only when a request has queued for as long as this start took, so
        fast requests use only one.
        """
        began_s, worker = time.monotonic(), _Worker(self._spec)
        with self._starting(worker):
            worker.connection.settimeout(self._spec.setup_limit_s)
            worker.connection.sendall(request_frame(0, self._spec.greeting))
            reply = _unless_error(json.loads(receive_frame(worker.connection)[1]))
        self._start_s = time.monotonic() - began_s
        self._idle.append(worker)
        return reply

    async def ask(self, request: Any, limit_s: float) -> Any:
        """Send a request to a free worker and return the reply. A timeout or cancellation kills that worker.

        Raises:
            TimeoutError: If the worker takes more than `limit_s`.
            WorkerLost: If the worker exits.
            StartFailed: If a new worker is needed and does not start.
        """
        idle = self._idle
        with self._queueing():
            worker = await self._idle_worker() or await self._new_worker()
        self._num_busy += 1
        try:
            reply = await worker.ask(request, limit_s)
        finally:
            self._num_busy -= 1
        if idle is not self._idle:  # `close` replaces the list.
            await worker.end()
            return reply
        idle.append(worker)
        while self._waiting:
            if not (waiter := self._waiting.popleft()).done():
                waiter.set_result(None)
                break
        return reply

    async def close(self) -> None:
        """Stop the idle workers. A busy worker stops when its request ends. A later request starts a new one."""
        idle, self._idle = self._idle, []
        await asyncio.gather(*(worker.end() for worker in idle))

    async def _idle_worker(self) -> _Worker | None:
        """Wait for an idle worker, or return None if a new worker should be started instead."""
        waited_s = 0.0
        while True:
            while self._idle:
                if (worker := self._idle.pop()).process.poll() is None:
                    return worker
                worker.kill()
            # While the only worker is still starting, it is too early to know whether more are needed.
            is_due = waited_s >= self._start_s if self._num_busy else not self._num_starting
            if is_due or not self._start_s:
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
        with self._starting(worker := _Worker(self._spec)):
            _unless_error(await worker.ask(self._spec.greeting, self._spec.setup_limit_s))
        return worker

    @contextlib.contextmanager
    def _starting(self, worker: _Worker) -> Iterator[None]:
        """Count a worker as starting during the block. If its initialization fails, kill it and raise StartFailed."""
        spec = self._spec
        self._num_starting += 1
        try:
            yield
        except BaseException as error:
            worker.kill()
            if isinstance(error, TimeoutError):
                raise StartFailed(f"{spec.setup} took more than {spec.setup_limit_s:g} s") from None
            if isinstance(error, WorkerLost | EOFError | ConnectionError):
                raise StartFailed(f"{spec.setup} ended its process") from None
            raise
        finally:
            self._num_starting -= 1


def _unless_error(reply: Any) -> Any:
    if isinstance(reply, str):
        raise StartFailed(reply)
    return reply
