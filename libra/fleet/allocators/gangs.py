"""Gangs: who waits for exact GPUs, in which order, and what those that cannot be served yet keep others from.

1. Earlier requests go first; a level of priority is worth so many seconds of waiting, so nobody is passed for ever.
2. A gang whose GPUs are free or of rollout gets them, and ranks on them go to sleep, in one plan.
3. One that waits for GPUs of other gangs makes nobody sleep. It reserves: a later gang may take GPUs of it only where
   it is expected to be done before the first could begin, or where its pipeline holds what the first waits for and
   has held it since before the first asked; that pipeline might never finish otherwise.
"""

from collections.abc import Iterable
from math import inf
from typing import Final, TypeAlias

from libra.core.value import value
from libra.fleet.allocators.draft import Draft
from libra.fleet.gpus import NO_GPUS, GpuSet
from libra.fleet.view import FleetView, GangState, GangView

_WAITING: Final = GangState.WAITING  # see `Word`

Held: TypeAlias = tuple[GpuSet, float]
"""GPUs, and when they are expected to come back."""


@value
class Reservation:
    """Of a gang that waits for others. start_s: when it may expect its GPUs; infinite where nobody knows."""

    gang: GangView
    start_s: float


def serve_gangs(draft: Draft, level_s: float = 0.0) -> list[Reservation]:
    """Grant what can be granted and reserve the rest. level_s: see rule 1; 0: strictly in order of request."""
    waiting = [gang for gang in draft.view.gangs.values() if gang.state is _WAITING]
    waiting.sort(key=lambda gang: gang.requested_s + gang.priority * level_s)
    return _Gangs(draft).serve(waiting) if waiting else []


def barred(view: FleetView, reservations: Iterable[Reservation], within_s: float = 0.0) -> Held:
    """GPUs that a waiting gang is expected to get so soon that no rank should wake there, and when to look again."""
    gpus, look_again_s = NO_GPUS, inf
    for one in reservations:
        if one.start_s - view.now_s <= within_s:
            gpus |= one.gang.gpus
            if one.start_s > view.now_s:
                look_again_s = min(look_again_s, one.start_s)
    return gpus, look_again_s


class _Gangs:
    """One decision."""

    def __init__(self, draft: Draft) -> None:
        self._draft = draft
        self._now_s = draft.view.now_s
        self._reservations: list[Reservation] = []
        self._held: list[Held] = []
        for gang in draft.view.gangs.values():
            if gang.state is not _WAITING:
                end_s = gang.since_s + gang.expected_s
                self._held.append((gang.gpus, end_s if end_s > self._now_s else inf))  # longer than expected

    def serve(self, waiting: Iterable[GangView]) -> list[Reservation]:
        """In this order; returns what is left."""
        to_be_had, reserved = self._draft.room, NO_GPUS
        for pipeline in self._draft.view.pipelines.values():
            to_be_had |= pipeline.revocable_gpus
        taken = self._draft.view.all_gpus ^ to_be_had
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
        """Give it its GPUs, unless those that are ahead of it would wait longer for that."""
        if self._delays(gang, self._now_s + gang.expected_s, ahead):
            return False  # however quickly ranks go to sleep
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
        """Whether one that is ahead may wait longer if it holds its GPUs until then."""
        return not all(end_s <= one.start_s < inf or self._is_needed(gang, one.gang) for one in ahead)

    def _is_needed(self, gang: GangView, first: GangView) -> bool:
        """Whether its pipeline may need it to give back what the first waits for: see rule 3."""
        return any(
            other.state is GangState.HELD and other.since_s <= first.requested_s and other.gpus & first.gpus
            for other in self._draft.view.gangs.values()
            if other.pipeline_id == gang.pipeline_id
        )

    def _start_s(self, missing: GpuSet, ahead: Iterable[Reservation]) -> float:
        """When a gang may expect its GPUs, of which it cannot have `missing` now."""
        start_s = self._now_s
        for gpus, end_s in self._held if missing else ():
            if its := gpus & missing:
                start_s, missing = max(start_s, end_s), missing ^ its
                if not missing:
                    break
        for one in ahead:
            start_s = max(start_s, one.start_s + one.gang.expected_s)
        return inf if missing & self._draft.view.stopping else start_s  # nobody knows how long that takes
