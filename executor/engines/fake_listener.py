"""The socket of the stand-in for vLLM: it goes down at once, as an engine that dies does, and leaves nothing open."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from aiohttp import web

_SHUTDOWN_S: Final = 1e-3
"""Requests under way get no longer. (aiohttp takes 0 for no limit, and waits for the slowest for ever.)"""
_ACCEPT_TURNS: Final = 2
"""Of the event loop, until aiohttp knows of an accepted connection: one makes its transport, one announces it."""


@asynccontextmanager
async def listening(app: web.Application, host: str, port: int) -> AsyncIterator[str]:
    """Serve `app`; its address. port 0: any free one. Raises OSError where the port is taken."""
    with socket.create_server((host, port)) as listener:
        runner = web.AppRunner(app, shutdown_timeout=_SHUTDOWN_S, access_log=None, handler_cancellation=True)
        await runner.setup()
        try:
            await web.SockSite(runner, listener, backlog=1024).start()
            yield f"http://{host}:{listener.getsockname()[1]}"
            # asyncio leaks a connection whose server closes between the accept and the making of its transport.
            asyncio.get_running_loop().remove_reader(listener)
            for _ in range(_ACCEPT_TURNS):
                await asyncio.sleep(0)
        finally:
            await runner.cleanup()
