"""Lets the API server of a data-parallel engine answer for all of its ranks.

vLLM sends a command to every rank, but returns only the first one's result. Libra's workers report a failed weight
transfer in their result, so that of another rank would be lost, and the rank would serve torn weights.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any


class AllRanks:
    """ASGI middleware for vLLM's `--middleware`, which changes the engine's client before the first request."""

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self._app = app
        self._is_installed = False

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Pass the request on."""
        if scope["type"] == "http" and not self._is_installed:
            answer_for_all(scope["app"].state.engine_client.engine_core)
            self._is_installed = True
        await self._app(scope, receive, send)


def answer_for_all(core: Any) -> None:
    """Replace `call_utility_async` of vLLM's client of several engine cores."""
    call_one = core._call_utility_async

    async def call_all(method: str, *arguments: Any) -> Any:
        results = await asyncio.gather(
            *(call_one(method, *arguments, engine=each) for each in core.core_engines)
        )
        if method == "collective_rpc":
            return [result for of_rank in results for result in of_rank]
        return all(results) if method == "reset_prefix_cache" else results[0]

    core.call_utility_async = call_all
