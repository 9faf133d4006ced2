"""Driver-side coordination of in-memory weight sync from a colocated trainer to the engines."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from executor.backend.rounds import Receiver
from executor.engines.errors import EngineTimeout
from executor.engines.weights import DiskUpdate
from libra.core.ids import ReplicaId


class Handover:
    """Streams weights from a colocated trainer to the rollout replicas on the same GPUs.

    The trainer gathers its sharded weights once for all replicas.

    Args:
        ranks: The trainer ranks on each replica's GPUs, in worker order.
        fall_back: Called with the reason if a replica cannot map the trainer's buffers. Returns weights on
            disk instead.
    """

    def __init__(
        self,
        trainer: Any,
        ranks: Mapping[ReplicaId, Sequence[int]],
        bucket_bytes: int,
        deadline_s: float,
        fall_back: Callable[[str], Awaitable[DiskUpdate]],
    ) -> None:
        self._trainer, self._ranks, self._bucket_bytes = trainer, ranks, bucket_bytes
        self._deadline_s, self._fall_back = deadline_s, fall_back

    async def transfer(self, version: int, receivers: list[Receiver]) -> None:
        """Transfer a weight version, and mark every receiver as finished or failed.

        Raises:
            UserError: If the trainer fails.
        """
        offer = await self._trainer.open_handover(version, self._ranks_of(receivers), self._bucket_bytes)
        problems: dict[Receiver, str] = {}

        async def connect(receiver: Receiver) -> None:
            handles = [offer["handles"][rank] for rank in self._ranks[receiver.replica_id]]
            async with asyncio.timeout(self._deadline_s):
                problem = next((each["error"] for each in handles if "error" in each), "")
                call = receiver.client.call_workers
                if problem := problem or await call("libra_open_handover", handles=json.dumps(handles)):
                    problems[receiver] = problem
                    await call("libra_close_handover")

        await asyncio.gather(*(each.call(connect(each)) for each in receivers))
        connected = [each for each in receivers if each.waits and each not in problems]
        await self._stream(connected, json.dumps(offer["weights"]))
        for receiver, problem in problems.items():
            receiver.finish(await self._fall_back(problem))

    async def _stream(self, receivers: list[Receiver], weights: str) -> None:
        """Stream the weights to the connected engines.

        A stuck engine blocks the whole trainer, so it is abandoned at half the deadline. That leaves time for
        the other engines.
        """

        async def load(receiver: Receiver) -> None:
            async with asyncio.timeout(self._deadline_s):
                await receiver.client.call_workers("libra_load_handover", weights=weights)

        loads = asyncio.gather(*(each.call(load(each)) for each in receivers))
        try:
            errors = await self._trainer.hand_over(self._ranks_of(receivers), self._deadline_s / 2)
            for receiver in receivers:
                for rank in self._ranks[receiver.replica_id]:
                    if errors[rank]:  # An engine whose own call already failed keeps that error.
                        receiver.fail(EngineTimeout(errors[rank]))
            await loads
        finally:
            loads.cancel()
        # Finish last: only at this point is the buffers' memory free for the KV cache.
        for receiver in receivers:
            receiver.finish()

    def _ranks_of(self, receivers: list[Receiver]) -> list[int]:
        return [rank for each in receivers for rank in self._ranks[each.replica_id]]
