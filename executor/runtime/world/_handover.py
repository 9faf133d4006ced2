"""The driver's side of the colocated handover: one gather streams the weights to all replicas of a round."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from executor.engines.errors import EngineTimeout
from executor.engines.weights import DiskUpdate
from executor.runtime.world._rounds import Receiver
from libra.core.ids import ReplicaId


class Handover:
    """trainer: its client. ranks: the trainer ranks on each replica's GPUs, in the order of its workers.

    fall_back(why): gives the weights on disk, for a replica that cannot map its ranks' buffers.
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
        """Finish or fail every receiver. Raises UserError if the trainer fails."""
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
        """A stuck engine holds up all ranks, so they give it up at half the deadline, to leave the others time."""

        async def load(receiver: Receiver) -> None:
            async with asyncio.timeout(self._deadline_s):
                await receiver.client.call_workers("libra_load_handover", weights=weights)

        loads = asyncio.gather(*(each.call(load(each)) for each in receivers))
        try:
            errors = await self._trainer.hand_over(self._ranks_of(receivers), self._deadline_s / 2)
            for receiver in receivers:
                for rank in self._ranks[receiver.replica_id]:
                    if errors[rank]:  # An engine whose own call has failed keeps that error.
                        receiver.fail(EngineTimeout(errors[rank]))
            await loads
        finally:
            loads.cancel()
        for (
            receiver
        ) in receivers:  # Only now are the buffers free, so that the KV cache can take their memory.
            receiver.finish()

    def _ranks_of(self, receivers: list[Receiver]) -> list[int]:
        return [rank for each in receivers for rank in self._ranks[each.replica_id]]
