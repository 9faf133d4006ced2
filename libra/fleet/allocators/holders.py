"""All holders of a pool, kept from one decision to the next, and who need not ask for a rank again.

An event concerns a few pipelines of a hundred. Only those are read again, and a pipeline that could get no rank is
asked again only when something has changed that its `Refusal` rests on: the pipeline itself, which of its GPUs are
room, spare or barred, a pipeline of a higher level that serves on its GPUs, or the time.

This saves work and decides nothing: new `Holders` lead to the same plan.
"""

from collections.abc import Mapping
from operator import is_

from libra.core.value import value
from libra.fleet.allocators.claims import Claims
from libra.fleet.allocators.draft import Draft
from libra.fleet.allocators.holder import Holder, Place
from libra.fleet.gpus import NO_GPUS, GpuSet
from libra.fleet.view import FleetView


@value
class Refusal:
    """A pipeline could get no rank. until_s: time alone does not change that before. givers: who was tried."""

    place: Place
    until_s: float
    givers: tuple[str, ...]


class Holders:
    """Of the pipelines that a view has now. turn_s: see `FairShareConfig`.

    wanting: those with a use for ranks. spare: GPUs of ranks that nobody has a use for, as last read.
    refusals: those that hold. withdrawn: those that have ceased to, for whoever empties the list.
    """

    def __init__(self, view: FleetView, turn_s: float) -> None:
        self._pipelines = list(view.pipelines.values())
        self._all = [Holder(order, one, turn_s) for order, one in enumerate(self._pipelines)]
        self._neighbours: dict[Holder, list[Holder]] = {}
        self._owed_gpu_s: Mapping[str, float] = {}
        self._sources = NO_GPUS, NO_GPUS, NO_GPUS
        costs = [one.spec.costs for one in self._pipelines]
        # More than one's sleep and another's wake: who can wait so long is refused nothing for lack of time.
        self._ample_s = 3.0 * max((one.sleep_s + one.wake_s for one in costs), default=0.0)
        self.claims = Claims(view)
        self.wanting: dict[str, Holder] = {}
        self.spare = NO_GPUS
        self.refusals: dict[Holder, Refusal] = {}
        self.withdrawn: list[Refusal] = []

    def are_of(self, view: FleetView) -> bool:
        """Whether no pipeline has come or gone."""
        pipelines = view.pipelines.values()
        return len(pipelines) == len(self._pipelines) and all(map(is_, pipelines, self._pipelines))

    def neighbours(self, holder: Holder) -> list[Holder]:
        """Others that reach some of its GPUs."""
        found = self._neighbours.get(holder)
        if found is None:
            found = [one for one in self._all if one.gpus & holder.gpus and one is not holder]
            self._neighbours[holder] = found
        return found

    def read(self, draft: Draft) -> None:
        """Take in what has happened since the last decision, and what the draft has put to sleep."""
        owed_gpu_s, slept, now_s = draft.view.owed_gpu_s, draft.slept, draft.view.now_s
        changed = self._all
        if owed_gpu_s is self._owed_gpu_s:
            changed = [one for one in changed if one.revision != one.pipeline.revision or one.name in slept]
        self._owed_gpu_s = owed_gpu_s
        for one in changed:  # all first: a GPU may have gone from one to another
            self.spare ^= one.spare
        for one in changed:
            self._read(one, slept.get(one.name, 0), owed_gpu_s.get(one.name, 0.0), now_s)
            self.spare |= one.spare
            if one.wants:
                self.wanting[one.name] = one
            else:
                self.wanting.pop(one.name, None)
        for one in [one for one, refusal in self.refusals.items() if refusal.until_s <= now_s]:
            self._withdraw(one)

    def _read(self, one: Holder, slept: int, owed_gpu_s: float, now_s: float) -> None:
        before, place, serving, spare = one.as_giver, one.place, one.serving, one.spare
        was_patient = one in self.refusals and self._is_patient(one)
        one.read(slept, owed_gpu_s, now_s)
        if one.as_giver != before:
            self.has_changed(one, serving | one.serving, max(place[0], one.level))
        elif not (was_patient and one.place == place and self._is_patient(one)):
            self._withdraw(one)
        if one.spare != spare:
            self._withdraw_on(spare ^ one.spare)

    def _is_patient(self, one: Holder) -> bool:
        """Whether it wants another rank whatever the move costs, so that its progress does not matter."""
        return one.have < one.wants and one.patience_s(taken=True) >= self._ample_s

    def has_changed(self, holder: Holder, serving: GpuSet, level: float) -> None:
        """It may take and give on other terms. serving, level: the most of before and after."""
        self._withdraw(holder)
        for one in self.neighbours(holder) if serving else ():
            if one.level < level and one.gpus & serving and one in self.refusals:
                self._withdraw(one)

    def set_sources(self, room: GpuSet, spare: GpuSet, barred: GpuSet) -> None:
        """These GPUs are to be had without a giver from now on, and the barred ones not at all."""
        old_room, old_spare, old_barred = self._sources
        self._sources = room, spare, barred
        changed = (room ^ old_room) | (spare ^ old_spare) | (barred ^ old_barred)
        if changed:
            self._withdraw_on(changed)

    def _withdraw_on(self, gpus: GpuSet) -> None:
        for one in [one for one in self.refusals if one.gpus & gpus]:
            self._withdraw(one)

    def _withdraw(self, holder: Holder) -> None:
        if holder in self.refusals:
            self.withdrawn.append(self.refusals.pop(holder))
