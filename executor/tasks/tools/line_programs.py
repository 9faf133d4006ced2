"""A pool of persistent subprocesses, for requests that are cheaper than starting a process."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Sequence
from typing import Final

from executor.tasks.tools.process import wait_killed
from executor.tasks.tools.queueing import Slots
from executor.tasks.tools.threads import ONE_THREAD
from libra.core.errors import UserError

READY: Final = b"ready\n"
"""The first line that a worker prints, once it has initialized."""
_START_LIMIT_S: Final = 120.0
_KILLED: Final = (-signal.SIGKILL, -signal.SIGTERM)
"""Return codes of an external kill, such as by the OOM killer. The request is not at fault, so it is retried once."""


class LinePrograms:
    """A pool of persistent worker processes that answer each request line with one response line.

    Workers start on demand, up to `max_programs`, and `close` stops them. A worker that crashes or exceeds
    `time_limit_s` is killed and replaced without affecting the others. To avoid outliving a killed driver, a
    worker must exit at EOF, and also when a request takes too long (`signal.alarm`).
    """

    def __init__(self, argv: Sequence[str], *, time_limit_s: float, max_programs: int) -> None:
        self._argv = tuple(argv)
        self._time_limit_s = time_limit_s
        self._places = Slots(max_programs)
        self._idle: list[asyncio.subprocess.Process] = []

    async def ask(self, line: str) -> str | None:
        """Send one line, without newlines, to a worker and return its response, or None on a timeout or crash.

        Raises:
            UserError: If the worker does not start, or is killed externally twice.
        """
        async with self._places:
            with contextlib.suppress(TimeoutError):
                process = self._idle.pop() if self._idle else await self._start()
                answer = await self._ask(process, line)
                if answer is None and process.returncode in _KILLED:
                    process = await self._start()
                    answer = await self._ask(process, line)
                    if answer is None and process.returncode in _KILLED:
                        raise UserError(
                            f"{' '.join(self._argv)}: was killed twice; check the machine's memory"
                        )
                return answer
        return None

    async def _ask(self, process: asyncio.subprocess.Process, line: str) -> str | None:
        answer, idle = b"", self._idle
        try:
            with contextlib.suppress(ConnectionError):
                answer = await self._exchange(process, line.encode() + b"\n")
        finally:
            if answer.endswith(b"\n") and idle is self._idle:  # `close` replaces the list.
                idle.append(process)
            else:
                await _kill_worker(process)
        return answer.decode().removesuffix("\n") if answer.endswith(b"\n") else None

    async def close(self) -> None:
        """Kill the idle workers. A busy worker is killed once its call has ended."""
        idle, self._idle = self._idle, []
        for process in idle:
            await _kill_worker(process)

    async def _exchange(self, process: asyncio.subprocess.Process, line: bytes) -> bytes:
        assert process.stdin is not None
        assert process.stdout is not None
        async with asyncio.timeout(self._time_limit_s):
            process.stdin.write(line)
            await process.stdin.drain()
            return await process.stdout.readline()

    async def _start(self) -> asyncio.subprocess.Process:
        # Use a new session, so that Ctrl-C reaches only the driver, which then stops its workers.
        process = await asyncio.create_subprocess_exec(
            *self._argv,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            env=os.environ | ONE_THREAD,
            start_new_session=True,
        )
        assert process.stdout is not None
        first = b""
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_START_LIMIT_S):
                    first = await process.stdout.readline()
        finally:
            if first != READY:
                await _kill_worker(process)
        if first != READY:
            raise UserError(
                f"{' '.join(self._argv)}: does not start (exit code {process.returncode}); try it by hand"
            )
        return process


async def _kill_worker(process: asyncio.subprocess.Process) -> None:
    """Kill a worker's process group and release its pipes, even if nothing is reading them."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    if process.stdin is not None:
        process.stdin.close()
    await wait_killed(process)
