"""Launching of an agent fork server on a remote node, which connects back to the driver over TCP.

The server must connect back because it has no pipe to the driver on that node.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from executor.system.launchers.base import Launcher, Node, Process, Program, last_words
from executor.system.launchers.reverse_connection import abort_when_lost, call_from
from executor.tasks.agents import worker
from executor.tasks.tools.result import EnvironmentFailed


@dataclass
class RemoteProcess:
    """A handle to a fork server on another node, with a subset of the `ManagedProcess` interface.

    Reads return EOF if the node is lost.
    """

    process: Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    watcher: "asyncio.Task[None]"

    def write_line(self, line: str) -> None:
        """Send a request line to the remote process."""
        if not self.writer.is_closing():
            self.writer.write(line.encode() + b"\n")

    async def read_line(self) -> bytes:
        """Read a line from the remote process, or return b"" at EOF."""
        with suppress(OSError, asyncio.IncompleteReadError):
            return await self.reader.readuntil()
        return b""

    def kill(self) -> None:
        """Kill the remote process."""
        self.process.kill()

    async def stop(self, grace_s: float) -> None:
        """Close the connection and stop the process, giving it `grace_s` seconds to exit."""
        self.watcher.cancel()
        self.writer.transport.abort()
        await self.process.stop(grace_s)


async def start_on(
    launcher: Launcher, node: Node, address: str, argv: Sequence[str], log: Path
) -> RemoteProcess:
    """Start an agent fork server on `node`, and wait for it to connect back and authenticate.

    Raises:
        UserError: If the server fails to start or to connect to `address`.
    """
    async with call_from(address) as call:
        variables = {worker.DRIVER_VARIABLE: call.target}
        process = await node.start(Program(f"agents {node.name}", argv, log, variables))
        try:
            if (connection := await call.before(process.wait())) is None:
                is_silent = process.returncode is None
                why = f"{process.name} did not connect to {address}" if is_silent else last_words(process)
                raise EnvironmentFailed(f"{why}; fix that, or set all_nodes: false")
        except BaseException:
            process.kill()
            raise
    reader, writer = connection
    return RemoteProcess(
        process, reader, writer, asyncio.create_task(abort_when_lost(launcher, node, writer))
    )
