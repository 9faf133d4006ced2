"""Patches for data-parallel vLLM: a random stream for each rank, and command results from all ranks.

Before 0.32, vLLM seeds all ranks identically, so unseeded requests would draw the same numbers on each. A
group's samples are assigned to the ranks round-robin, and would be duplicates.

vLLM sends a command to every rank, but returns only the first rank's result. Workers report failed weight transfers
in their results, so another rank's failure would go unnoticed, and it would serve partially updated weights.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any


class SeedRanks:
    """ASGI middleware for vLLM's `--middleware` that seeds the workers before the first request."""

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self._app = app
        self._seeding: asyncio.Future[Any] | None = None

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Seed the workers on first use, then forward the request.

        Seeding must follow warm-up, when vLLM last reseeds its workers.
        """
        if scope["type"] == "http":
            call = scope["app"].state.engine_client.collective_rpc
            seeding = self._seeding or asyncio.ensure_future(call(RankSeeds.libra_seed_rank.__name__))
            self._seeding = seeding
            await asyncio.shield(seeding)
        await self._app(scope, receive, send)


class RankSeeds:
    """A vLLM worker mixin that seeds each data-parallel rank differently.

    The TP workers of one rank sample together, so they share a seed.
    """

    def libra_seed_rank(self: Any) -> None:
        """Seed the generators that vLLM uses to sample tokens and to seed unseeded requests."""
        import numpy as np
        import torch

        rank = self.parallel_config.data_parallel_index
        seed = int(np.random.SeedSequence([self.model_config.seed, rank]).generate_state(1)[0])
        random.seed(seed)
        np.random.seed(seed)  # noqa: NPY002
        torch.manual_seed(seed)

    def libra_random_streams(self: Any) -> dict[str, int]:
        """Return this worker's data-parallel rank, its torch seed and one word of NumPy's RNG state."""
        import numpy as np
        import torch

        seed = torch.cuda.initial_seed() if self.device.type == "cuda" else torch.initial_seed()
        state: Any = np.random.get_state()  # noqa: NPY002
        return {"rank": self.parallel_config.data_parallel_index, "torch": seed, "numpy": int(state[1][1])}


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
