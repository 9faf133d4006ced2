"""A patch that makes a data-parallel vLLM server return the command results of all ranks.

vLLM sends a command to every rank, but returns only the first rank's result. Workers report failed weight
transfers in their results, so another rank's failure would go unnoticed, and it would serve partially updated
weights.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any


class AllRanks:
    """ASGI middleware that makes vLLM's engine client collect results from all data-parallel ranks.

    It is loaded by `--middleware`, and patches the client before the first request.
    """

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self._app = app
        self._is_installed = False

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Patch the engine client on first use, then forward the request."""
        if scope["type"] == "http" and not self._is_installed:
            answer_for_all(scope["app"].state.engine_client.engine_core)
            self._is_installed = True
        await self._app(scope, receive, send)


def answer_for_all(core: Any) -> None:
    """Patch vLLM's engine client to return results from all data-parallel ranks.

    This affects only `collective_rpc` and `reset_prefix_cache`. Other commands return the first rank's
    result.
    """
    call_one = core._call_utility_async

    async def call_all(method: str, *arguments: Any) -> Any:
        results = await asyncio.gather(
            *(call_one(method, *arguments, engine=each) for each in core.core_engines)
        )
        if method == "collective_rpc":
            return [result for of_rank in results for result in of_rank]
        return all(results) if method == "reset_prefix_cache" else results[0]

    core.call_utility_async = call_all
