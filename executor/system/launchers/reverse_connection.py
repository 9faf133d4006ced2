"""Reverse connections from a remote process to the driver, so that the process needs no listening port."""

import asyncio
import contextlib
import hmac
import secrets
import socket
from collections.abc import AsyncIterator, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from executor.system.launchers.base import Node

Connection: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]

_CONNECT_S: Final = 180.0
_HANDSHAKE_TIMEOUT_S: Final = 10.0


def address_seen_from(node: Node) -> str:
    """Return the local IP address that routes to `node`, without sending packets. May raise OSError."""
    family, *_, target = socket.getaddrinfo(node.address, 1, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)
        return probe.getsockname()[0]


@dataclass(frozen=True, slots=True)
class Call:
    """A pending connection from a remote process to the driver.

    Attributes:
        target: The string `ADDRESS PORT SECRET`, to pass in the process's environment. The process connects
            there and authenticates by sending the secret first.
    """

    target: str
    connected: "asyncio.Future[Connection]"

    async def before(self, end: Coroutine[Any, Any, object]) -> Connection | None:
        """Wait for the remote process to connect, or return None if it exits or times out first.

        Args:
            end: A coroutine that finishes when the process exits. Its exceptions propagate.
        """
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
    """Listen on `address` for a single connection, which must first send a newly generated secret."""
    secret = secrets.token_hex(24)
    connected: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            given = await asyncio.wait_for(reader.readexactly(len(secret)), _HANDSHAKE_TIMEOUT_S)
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
