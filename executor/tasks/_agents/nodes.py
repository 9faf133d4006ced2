"""Starts a fork server on another node of the job. It has no pipe to the driver there, so it connects back."""

import asyncio
import hmac
import secrets
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from executor.system.launchers.base import Launcher, Node, Process, Program, last_words
from executor.tasks._agents import worker
from executor.tasks.tools.result import EnvironmentFailed

_CONNECT_S: Final = 180.0
_GREETING_S: Final = 10.0
_WATCH_S: Final = 1.0

_Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def address_seen_from(node: Node) -> str:
    """Return this machine's address on the route to a node. Nothing is sent. Raises OSError."""
    family, *_, target = socket.getaddrinfo(node.address, 1, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)
        return probe.getsockname()[0]


@dataclass
class RemoteProcess:
    """Offers what a fork server needs of `ManagedProcess`. Its lines end when its node is lost."""

    process: Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    watcher: "asyncio.Task[None]"

    def write_line(self, line: str) -> None:
        """Send a request."""
        if not self.writer.is_closing():
            self.writer.write(line.encode() + b"\n")

    async def read_line(self) -> bytes:
        """Return the next report, or nothing at the end."""
        with suppress(OSError, asyncio.IncompleteReadError):
            return await self.reader.readuntil()
        return b""

    def kill(self) -> None:
        """See `Process`."""
        self.process.kill()

    async def stop(self, grace_s: float) -> None:
        """See `Process`."""
        self.watcher.cancel()
        self.writer.transport.abort()
        await self.process.stop(grace_s)


async def start_on(
    launcher: Launcher, node: Node, address: str, argv: Sequence[str], log: Path
) -> RemoteProcess:
    """Start the worker, and listen at `address` until it has connected with its token. Raises UserError."""
    token = secrets.token_hex(24)
    connected: asyncio.Future[_Connection] = asyncio.get_running_loop().create_future()

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            given = await asyncio.wait_for(reader.readexactly(len(token)), _GREETING_S)
            if hmac.compare_digest(given, token.encode()) and not connected.done():
                connected.set_result((reader, writer))
                return
        writer.close()

    server = await asyncio.start_server(greet, address, 0)
    try:
        variables = {worker.DRIVER_VARIABLE: f"{address} {server.sockets[0].getsockname()[1]} {token}"}
        process = await node.start(Program(f"agents {node.name}", argv, log, variables))
        ended = asyncio.create_task(process.wait())
        try:
            await asyncio.wait([connected, ended], timeout=_CONNECT_S, return_when=asyncio.FIRST_COMPLETED)
            if not connected.done():
                why = last_words(process) if ended.done() else f"{process.name} did not connect to {address}"
                raise EnvironmentFailed(f"{why}; fix that, or set all_nodes: false")
        except BaseException:
            process.kill()
            raise
        finally:
            ended.cancel()
    finally:
        server.close()
    reader, writer = connected.result()
    return RemoteProcess(process, reader, writer, asyncio.create_task(_watch(launcher, node, writer)))


async def _watch(launcher: Launcher, node: Node, writer: asyncio.StreamWriter) -> None:
    """A node that falls silent closes no connection."""
    while node in launcher.nodes:
        await asyncio.sleep(_WATCH_S)
    writer.transport.abort()
