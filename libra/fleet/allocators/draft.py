"""The plan builder that all GPU allocators use, and the scheduling of all-or-nothing GPU requests (gangs).

The builder tracks the available GPUs, so that a plan never assigns a GPU twice. Only replicas that were
asleep beforehand are picked for waking.

`serve_gangs` schedules gangs, which ask for specific GPUs, with reservations and backfilling:

1. Earlier requests go first. Higher priority gives only a fixed head start, so no gang starves.
2. If a gang's GPUs are free or used for rollout, one plan puts the replicas there to sleep and grants it.
3. A gang blocked by other gangs preempts nothing and reserves its GPUs.
4. A later gang may use reserved GPUs if it should finish before the blocked gang can start.
5. To avoid deadlock, a later gang may also go first if the blocked gang has been waiting from the start for
   GPUs that the later gang's pipeline holds.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from math import inf
from typing import Final, TypeAlias

from libra.core.value import value
from libra.fleet.pipeline import NO_GPUS, GpuSet, gpu_ids
from libra.fleet.view import NO_CHANGE, FleetPlan, FleetView, GangState, GangView, Grant, Move, PipelineView

_WAITING: Final = GangState.WAITING  # Cached, because enum member lookup is slow (see `Word`).

Held: TypeAlias = tuple[GpuSet, float]
"""A set of GPUs and the time at which they are expected to be released."""


def _rank_of(pipeline: PipelineView, gpu_id: int) -> int:
    """Return the index of the replica that uses `gpu_id`, which must be a rollout GPU of the pipeline."""
    return bisect_left(pipeline.spec.rollout.gpu_ids, gpu_id) // pipeline.tp


def ranks_on(pipeline: PipelineView, gpus: GpuSet) -> Iterator[int]:
    """Yield the ascending indices of the replicas, in any state, that use any of `gpus`."""
    rest = pipeline.gpus & gpus
    while rest:
        index = _rank_of(pipeline, (rest & -rest).bit_length() - 1)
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
        index = _rank_of(pipeline, (rest & -rest).bit_length() - 1)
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
        """Plan to wake a rollout replica that was asleep before planning began. Its GPUs must all be available."""
        self._wake.append(Move(pipeline_id, rank, reason))
        self.room &= ~self.view.pipelines[pipeline_id].ranks[rank].gpus

    def grant(self, gang: GangView, reason: str) -> None:
        """Plan to grant a waiting GPU request. Its GPUs must all be available."""
        self._grant.append(Grant(gang.cluster_id, reason))
        self.room &= ~gang.gpus

    def in_the_way(self, gpus: GpuSet) -> list[tuple[str, int]]:
        """Return the replicas on `gpus` that can still be put to sleep, as (pipeline id, rank) pairs.

        Pipelines are listed in order of admission.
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


@value
class Reservation:
    """A reservation for a GPU request that is blocked by other requests.

    Attributes:
        start_s: When it is expected to get its GPUs, or infinity if unknown.
    """

    gang: GangView
    start_s: float


def serve_gangs(draft: Draft, level_s: float = 0.0) -> list[Reservation]:
    """Grant the waiting all-or-nothing GPU requests that can start, and return reservations for the rest.

    Args:
        level_s: The head start in the queue per level of higher priority. 0 keeps strict request order.
    """
    waiting = [gang for gang in draft.view.gangs.values() if gang.state is _WAITING]
    waiting.sort(key=lambda gang: gang.requested_s + gang.priority * level_s)
    return _Gangs(draft).serve(waiting) if waiting else []


def barred(view: FleetView, reservations: Iterable[Reservation], within_s: float = 0.0) -> Held:
    """Return the GPUs on which no rollout replica should wake, and when to check again.

    These GPUs are reserved for waiting requests that are expected to start within `within_s`.
    """
    gpus, look_again_s = NO_GPUS, inf
    for one in reservations:
        if one.start_s - view.now_s <= within_s:
            gpus |= one.gang.gpus
            if one.start_s > view.now_s:
                look_again_s = min(look_again_s, one.start_s)
    return gpus, look_again_s


class _Gangs:
    """The working state of one scheduling pass over the waiting all-or-nothing GPU requests."""

    def __init__(self, draft: Draft) -> None:
        self._draft = draft
        self._now_s = draft.view.now_s
        self._reservations: list[Reservation] = []
        self._held: list[Held] = []
        for gang in draft.view.gangs.values():
            if gang.state is not _WAITING:
                end_s = gang.since_s + gang.expected_s
                # The end is unknown once a gang overruns its estimate.
                self._held.append((gang.gpus, end_s if end_s > self._now_s else inf))

    def serve(self, waiting: Iterable[GangView]) -> list[Reservation]:
        """Try to grant the requests in the given order, and return reservations for the rest."""
        available, reserved = self._draft.room, NO_GPUS
        for pipeline in self._draft.view.pipelines.values():
            available |= pipeline.revocable_gpus
        taken = self._draft.view.all_gpus ^ available
        for gang in waiting:
            gpus = gang.gpus
            missing = gpus & taken
            ahead = [one for one in self._reservations if one.gang.gpus & gpus] if gpus & reserved else []
            if missing or not self._grant(gang, ahead):
                self._reservations.append(Reservation(gang, self._start_s(missing, ahead)))
                reserved |= gpus
            else:
                taken |= gpus
        return self._reservations

    def _grant(self, gang: GangView, ahead: list[Reservation]) -> bool:
        """Grant a GPU request unless that may delay an earlier, blocked request in `ahead`. Return whether it was."""
        if self._delays(gang, self._now_s + gang.expected_s, ahead):
            return False  # Too late even if the replicas went to sleep instantly.
        draft = self._draft
        in_the_way = draft.in_the_way(gang.gpus & ~draft.room)
        sleep_s = max((draft.view.pipelines[name].spec.costs.sleep_s for name, _ in in_the_way), default=0.0)
        end_s = self._now_s + sleep_s + gang.expected_s
        if self._delays(gang, end_s, ahead):
            return False
        for name, rank in in_the_way:
            draft.sleep(name, rank, f"{gang.cluster_id} gets its GPUs")
        draft.grant(gang, "fits in before another" if ahead else "its GPUs are free or of rollout")
        self._held.append((gang.gpus, end_s))
        return True

    def _delays(self, gang: GangView, end_s: float, ahead: list[Reservation]) -> bool:
        """Return whether letting the request `gang` hold its GPUs until `end_s` may delay a request in `ahead`."""
        return not all(end_s <= one.start_s < inf or self._may_overtake(gang, one.gang) for one in ahead)

    def _may_overtake(self, gang: GangView, first: GangView) -> bool:
        """Return whether the GPU request `gang` may overtake the earlier request `first` to avoid a deadlock.

        It may if `first` needs GPUs that `gang`'s pipeline has held since before `first` was made.
        """
        return any(
            other.state is GangState.HELD and other.since_s <= first.requested_s and other.gpus & first.gpus
            for other in self._draft.view.gangs.values()
            if other.pipeline_id == gang.pipeline_id
        )

    def _start_s(self, missing: GpuSet, ahead: Iterable[Reservation]) -> float:
        """Estimate when a request can start, given its unavailable GPUs and the reservations ahead of it."""
        start_s = self._now_s
        for gpus, end_s in self._held if missing else ():
            if its := gpus & missing:
                start_s, missing = max(start_s, end_s), missing ^ its
                if not missing:
                    break
        for one in ahead:
            start_s = max(start_s, one.start_s + one.gang.expected_s)
        # Stopping a pipeline takes an unknown time.
        return inf if missing & self._draft.view.stopping else start_s
