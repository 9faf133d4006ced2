"""The stand-in for vLLM leaves no socket behind: its warning would fail whichever test runs when it is collected."""

import asyncio
import contextlib
import socket
from urllib.parse import urlsplit

import pytest

from tests.support.fake_server import FakeConfig, FakeServer


@pytest.mark.parametrize("loop_turns", range(7))
def test_a_connection_that_arrives_as_it_stops_is_closed(loop_turns):
    async def connect_and_stop(client: socket.socket) -> None:
        async with FakeServer(FakeConfig()) as server:
            client.connect(("127.0.0.1", urlsplit(server.base_url).port))
            for _ in range(loop_turns):
                await asyncio.sleep(0)

    with socket.socket() as client:
        client.settimeout(5.0)
        asyncio.run(connect_and_stop(client))
        with contextlib.suppress(ConnectionResetError):  # it was never accepted
            assert client.recv(1) == b""
