"""Gives each attention rank of a data-parallel engine a random stream of its own.

vLLM before 0.32 seeds all ranks alike, so requests without a seed would draw the same numbers on each. The siblings
of a group are dealt to the ranks in turn, and would be copies.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any


class SeedRanks:
    """ASGI middleware for vLLM's `--middleware`, which has the workers seeded before the first request."""

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self._app = app
        self._seeding: asyncio.Future[Any] | None = None

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Pass the request on. vLLM seeds its workers a last time when they have warmed up, so this comes later."""
        if scope["type"] == "http":
            call = scope["app"].state.engine_client.collective_rpc
            seeding = self._seeding or asyncio.ensure_future(call(RankSeeds.libra_seed_rank.__name__))
            self._seeding = seeding
            await asyncio.shield(seeding)
        await self._app(scope, receive, send)


class RankSeeds:
    """A part of the workers' extension. The TP workers of one rank sample together, and so keep one seed."""

    def libra_seed_rank(self: Any) -> None:
        """Seed the generators from which vLLM draws tokens, and the seeds of requests that have none."""
        import numpy as np
        import torch

        rank = self.parallel_config.data_parallel_index
        seed = int(np.random.SeedSequence([self.model_config.seed, rank]).generate_state(1)[0])
        random.seed(seed)
        np.random.seed(seed)  # noqa: NPY002
        torch.manual_seed(seed)

    def libra_random_streams(self: Any) -> dict[str, int]:
        """Return this worker's attention rank, the seed of its device, and a word of NumPy's global state."""
        import numpy as np
        import torch

        seed = torch.cuda.initial_seed() if self.device.type == "cuda" else torch.initial_seed()
        state: Any = np.random.get_state()  # noqa: NPY002
        return {"rank": self.parallel_config.data_parallel_index, "torch": seed, "numpy": int(state[1][1])}
