"""Lets a program on another node of the job connect to the driver, so that it need not listen on a port."""

import asyncio
import contextlib
import hmac
import secrets
import socket
from collections.abc import AsyncIterator, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from executor.system.launchers.base import Launcher, Node

Connection: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]

_CONNECT_S: Final = 180.0
_GREETING_S: Final = 10.0
_WATCH_S: Final = 1.0


def address_seen_from(node: Node) -> str:
    """Return this machine's address on the route to a node. Nothing is sent. Raises OSError."""
    family, *_, target = socket.getaddrinfo(node.address, 1, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)
        return probe.getsockname()[0]


@dataclass(frozen=True, slots=True)
class Call:
    """target: `ADDRESS PORT SECRET`, for the program's environment. It sends the secret first."""

    target: str
    connected: "asyncio.Future[Connection]"

    async def before(self, end: Coroutine[Any, Any, object]) -> Connection | None:
        """Return the connection, or None if the program ends first or takes too long. Raises what `end` raises."""
        ended = asyncio.create_task(end)
        try:
            await asyncio.wait(
                [self.connected, ended], timeout=_CONNECT_S, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            ended.cancel()
        if ended.done() and not ended.cancelled():
            ended.result()
        return self.connected.result() if self.connected.done() else None


@contextlib.asynccontextmanager
async def call_from(address: str) -> AsyncIterator[Call]:
    """Listen at `address` for one connection, which must begin with a secret that is made for it."""
    secret = secrets.token_hex(24)
    connected: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            given = await asyncio.wait_for(reader.readexactly(len(secret)), _GREETING_S)
            if hmac.compare_digest(given, secret.encode()) and not connected.done():
                connected.set_result((reader, writer))
                return
        writer.close()

    server = await asyncio.start_server(greet, address, 0)
    try:
        yield Call(f"{address} {server.sockets[0].getsockname()[1]} {secret}", connected)
    except BaseException:
        if connected.done():
            connected.result()[1].close()
        raise
    finally:
        server.close()


async def abort_when_lost(launcher: Launcher, node: Node, writer: asyncio.StreamWriter) -> None:
    """End the connection once its node is lost. A node that falls silent closes none."""
    while node in launcher.nodes:
        await asyncio.sleep(_WATCH_S)
    writer.transport.abort()
