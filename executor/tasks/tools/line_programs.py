"""Programs that stay: each answers one line at a time with one line, for work whose start is dearer than itself.

Guarantees that an answer is waited for no longer than `time_limit_s`; that a program which was too slow, or died of
what it was asked, is ended and replaced, while the others go on; and that all are over after `close`. A program
must end when its input does, and end itself when a line takes too long (`signal.alarm`): then none outlives a
driver that was killed.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Sequence
from typing import Final

from executor.tasks.tools._threads import ONE_THREAD
from executor.tasks.tools.process import wait_killed
from executor.tasks.tools.queueing import Slots
from libra.core.errors import UserError

READY: Final = b"ready\n"
"""A program's first line, once it has loaded what it needs."""
_START_LIMIT_S: Final = 120.0
_KILLED: Final = (-signal.SIGKILL, -signal.SIGTERM)
"""From outside, for example for lack of memory. That says nothing about the line, so a new program is asked once."""


class LinePrograms:
    """See the module. argv: the program. max_programs: at once; they are started when they are needed."""

    def __init__(self, argv: Sequence[str], *, time_limit_s: float, max_programs: int) -> None:
        self._argv = tuple(argv)
        self._time_limit_s = time_limit_s
        self._places = Slots(max_programs)
        self._idle: list[asyncio.subprocess.Process] = []

    async def ask(self, line: str) -> str | None:
        """The answer to `line`, which holds no line break; None where there was none in time.

        Raises UserError where the program does not even start, or is killed from outside twice.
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
        answer = b""
        try:
            with contextlib.suppress(ConnectionError):
                answer = await self._exchange(process, line.encode() + b"\n")
        finally:
            if answer.endswith(b"\n"):
                self._idle.append(process)
            else:
                await _end(process)
        return answer.decode().removesuffix("\n") if answer.endswith(b"\n") else None

    async def close(self) -> None:
        """End the idle ones; those at work are ended by whoever waits for them."""
        idle, self._idle = self._idle, []
        for process in idle:
            await _end(process)

    async def _exchange(self, process: asyncio.subprocess.Process, line: bytes) -> bytes:
        assert process.stdin is not None
        assert process.stdout is not None
        async with asyncio.timeout(self._time_limit_s):
            process.stdin.write(line)
            await process.stdin.drain()
            return await process.stdout.readline()

    async def _start(self) -> asyncio.subprocess.Process:
        # A session of its own: Ctrl-C is for the driver, which ends its programs itself.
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
                await _end(process)
        if first != READY:
            raise UserError(
                f"{' '.join(self._argv)}: does not start (exit code {process.returncode}); try it by hand"
            )
        return process


async def _end(process: asyncio.subprocess.Process) -> None:
    """End it and let go of its pipes, also where nobody reads them any more."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    if process.stdin is not None:
        process.stdin.close()
    await wait_killed(process)
