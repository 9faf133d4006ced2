"""The builder with which every GPU allocator assembles its plan, and helpers for finding replicas.

The builder tracks the available GPUs, so that a plan never assigns a GPU twice. Only replicas that were
asleep beforehand are picked for waking.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from math import inf

from libra.fleet.gpus import NO_GPUS, GpuSet, gpu_ids
from libra.fleet.view import NO_CHANGE, FleetPlan, FleetView, GangView, Grant, Move, PipelineView


def rank_of(pipeline: PipelineView, gpu_id: int) -> int:
    """Return the index of the replica that uses `gpu_id`, which must be a rollout GPU of the pipeline."""
    return bisect_left(pipeline.spec.rollout.gpu_ids, gpu_id) // pipeline.tp


def ranks_on(pipeline: PipelineView, gpus: GpuSet) -> Iterator[int]:
    """Yield the ascending indices of the replicas, in any state, that use any of `gpus`."""
    rest = pipeline.gpus & gpus
    while rest:
        index = rank_of(pipeline, (rest & -rest).bit_length() - 1)
        rest &= ~pipeline.ranks[index].gpus
        yield index


def gpus_of(pipeline: PipelineView, ranks: int) -> GpuSet:
    """Return the GPUs of the replicas in the bit mask `ranks`."""
    gpus = NO_GPUS
    for rank in gpu_ids(ranks) if ranks else ():
        gpus |= pipeline.ranks[rank].gpus
    return gpus


def pick(pipeline: PipelineView, room: GpuSet, among: int | None = None) -> int | None:
    """Return the lowest index of a replica whose GPUs are all in `room`, or None.

    Args:
        among: A bit mask of candidates. The default is the sleeping replicas.
    """
    among = pipeline.asleep if among is None else among
    rest = pipeline.gpus & room
    while rest:
        index = rank_of(pipeline, (rest & -rest).bit_length() - 1)
        gpus = pipeline.ranks[index].gpus
        if among >> index & 1 and not gpus & ~room:
            return index
        rest &= ~gpus
    return None


class Draft:
    """A builder for a GPU allocation plan that tracks which GPUs remain available.

    Attributes:
        room: The unassigned GPUs that are free, or will be once their replicas have gone to sleep.
    """

    def __init__(self, view: FleetView) -> None:
        self.view = view
        self.room: GpuSet = (view.free | view.draining) & ~view.promised
        self.slept: dict[str, int] = defaultdict(int)
        """A bit mask, by pipeline, of the replicas that this draft puts to sleep."""
        self._revoked = NO_GPUS
        self._sleep: list[Move] = []
        self._wake: list[Move] = []
        self._grant: list[Grant] = []

    def sleep(self, pipeline_id: str, rank: int, reason: str) -> None:
        """Plan to put a serving or about-to-wake replica to sleep, making its GPUs available."""
        self._sleep.append(Move(pipeline_id, rank, reason))
        self.slept[pipeline_id] |= 1 << rank
        gpus = self.view.pipelines[pipeline_id].ranks[rank].gpus
        self.room |= gpus
        self._revoked |= gpus

    def wake(self, pipeline_id: str, rank: int, reason: str) -> None:
        """Plan to wake a replica that was asleep before this draft. Its GPUs must all be available."""
        self._wake.append(Move(pipeline_id, rank, reason))
        self.room &= ~self.view.pipelines[pipeline_id].ranks[rank].gpus

    def grant(self, gang: GangView, reason: str) -> None:
        """Plan to grant a waiting GPU request. Its GPUs must all be available."""
        self._grant.append(Grant(gang.cluster_id, reason))
        self.room &= ~gang.gpus

    def in_the_way(self, gpus: GpuSet) -> list[tuple[str, int]]:
        """Return the replicas on `gpus` that can still be put to sleep, as (pipeline id, rank) pairs.

        Pipelines are listed in registration order.
        """
        found: list[tuple[str, int]] = []
        gpus &= ~self._revoked
        for name, pipeline in self.view.pipelines.items() if gpus else ():
            if its := pipeline.revocable_gpus & gpus:
                found += [(name, rank) for rank in ranks_on(pipeline, its)]
                gpus ^= its
                if not gpus:
                    break
        return found

    def plan(self, look_again_s: float = inf) -> FleetPlan:
        """Return the accumulated sleeps, wakes and grants as a `FleetPlan`."""
        if look_again_s == inf and not (self._sleep or self._wake or self._grant):
            return NO_CHANGE
        return FleetPlan(tuple(self._sleep), tuple(self._wake), tuple(self._grant), look_again_s)
