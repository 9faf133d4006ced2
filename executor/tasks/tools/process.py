"""Subprocess execution with time and output limits, used by the sandbox and container runtimes."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus

_CHUNK_BYTES = 65_536
_KILL_TIMEOUT_S = 10.0
_END_OF_OUTPUT_S = 2.0
"""How long to wait for EOF after the kill. Only a process that escaped can still hold the pipe open."""


@dataclass(frozen=True, slots=True)
class OutputLimits:
    """Limits on a program's output.

    Attributes:
        shown_bytes: Output beyond this size is truncated, with a marker.
        written_bytes: A program that writes more is killed, so that it cannot keep the driver busy.
    """

    shown_bytes: int
    written_bytes: int


class CappedOutput:
    """An output buffer that keeps at most `limit_bytes`, half from the start and half from the end.

    The end is kept because a traceback states its error there.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._head_room = limit_bytes - limit_bytes // 2
        self._tail_room = limit_bytes // 2
        self._head = bytearray()
        self._tail = bytearray()
        self.num_bytes = 0

    def add(self, chunk: bytes) -> None:
        """Append the next chunk of output, dropping bytes from the middle if over the limit."""
        self.num_bytes += len(chunk)
        room = self._head_room - len(self._head)
        self._head += chunk[:room]
        self._tail += chunk[room:]
        surplus = len(self._tail) - self._tail_room
        if surplus > 0:
            del self._tail[:surplus]

    @property
    def truncated_bytes(self) -> int:
        """The number of bytes dropped from the middle of the output."""
        return self.num_bytes - len(self._head) - len(self._tail)

    def text(self) -> str:
        """Return the kept output, with a marker at any truncation and U+FFFD for invalid UTF-8."""
        if self.truncated_bytes == 0:
            return (self._head + self._tail).decode("utf-8", "replace")
        head = self._head.decode("utf-8", "replace")
        tail = self._tail.decode("utf-8", "replace")
        return f"{head}\n[... {self.truncated_bytes} bytes left out ...]\n{tail}"


async def run_program(
    argv: Sequence[str],
    stdin: bytes,
    cwd: str,
    limit_s: float,
    limits: OutputLimits,
    env: Mapping[str, str],
    *,
    with_stderr: bool = True,
) -> ToolResult:
    """Run `argv` under time and output limits, and return a tool result with its output.

    The program's process group is killed before this returns or is cancelled. The result's latency is
    measured from this call, so it includes no queueing.
    """
    clock = asyncio.get_running_loop().time
    begun_s = clock()
    output = CappedOutput(limits.shown_bytes)
    process = await _start(argv, cwd, env, with_stderr)
    io_tasks = asyncio.gather(_feed(process, stdin), _collect(process, output, limits.written_bytes))
    exit_code: int | None = None
    try:
        async with asyncio.timeout(limit_s):
            exit_code = await process.wait()
    except TimeoutError:
        pass
    finally:
        await _end(process, io_tasks)
    remark = f"[timed out after {limit_s:g} s]" if exit_code is None else ""
    if output.num_bytes > limits.written_bytes:
        exit_code, remark = 128 + signal.SIGKILL, f"[killed: wrote more than {limits.written_bytes} bytes]"
    return _result(exit_code, output.text(), remark, clock() - begun_s)


async def _start(
    argv: Sequence[str], cwd: str, env: Mapping[str, str], with_stderr: bool
) -> asyncio.subprocess.Process:
    starting = asyncio.ensure_future(
        asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT if with_stderr else asyncio.subprocess.DEVNULL,
            cwd=cwd,
            env=env,
            start_new_session=True,
        )
    )
    try:
        return await asyncio.shield(starting)
    except asyncio.CancelledError:  # The process may already be starting, so it must be killed too.
        process = await starting
        await _end(process, asyncio.ensure_future(_collect(process, CappedOutput(1), 0)))
        raise


async def _end(process: asyncio.subprocess.Process, reading: asyncio.Future[Any]) -> None:
    """Kill the program's process group, and wait briefly for the task `reading` to drain its output.

    The output must be read, or asyncio would miss EOF on a full pipe.
    """
    _kill(process)
    with contextlib.suppress(TimeoutError):  # It may be stuck in the kernel, as on a dead mount.
        async with asyncio.timeout(_KILL_TIMEOUT_S):
            await process.wait()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_END_OF_OUTPUT_S):
            await reading


def _kill(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


async def _feed(process: asyncio.subprocess.Process, data: bytes) -> None:
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # The program need not read its stdin.
        process.stdin.write(data)
        await process.stdin.drain()
    process.stdin.close()


async def _collect(process: asyncio.subprocess.Process, output: CappedOutput, written_bytes: int) -> None:
    """Read stdout to EOF so that the program never blocks. Kill it if it exceeds `written_bytes`."""
    assert process.stdout is not None
    # Output that is not kept must still be read, or the program would block on a full pipe.
    while chunk := await process.stdout.read(_CHUNK_BYTES):
        output.add(chunk)
        if output.num_bytes > written_bytes:
            _kill(process)


def _result(exit_code: int | None, text: str, remark: str, latency_s: float) -> ToolResult:
    if exit_code is not None and exit_code < 0:
        exit_code = 128 - exit_code
    if exit_code is not None and exit_code > 128 and not remark:
        remark = f"[exit code {exit_code}]"
    if remark:
        text = f"{text.rstrip()}\n{remark}".lstrip()
    if exit_code is None:
        return ToolResult(ToolStatus.TIMEOUT, text, latency_s)
    return ToolResult(
        ToolStatus.SUCCESS if exit_code == 0 else ToolStatus.FAILURE, text, latency_s, exit_code
    )
