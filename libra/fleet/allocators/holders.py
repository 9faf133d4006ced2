"""Caches, between allocation decisions, what each pipeline holds and when others may take from it.

Only the pipelines that an event affects are read again. One that got no rank is reconsidered only when a reason of
its `Refusal` changes. The cache never affects the result: new `Holders` give the same plan.
"""

from collections.abc import Mapping
from math import inf
from operator import is_
from typing import Final, TypeAlias

from libra.core.value import value
from libra.fleet.allocators.claims import Claims
from libra.fleet.allocators.draft import Draft, gpus_of
from libra.fleet.gpus import NO_GPUS, GpuSet, gpu_ids
from libra.fleet.view import FleetView, PipelineView

Place: TypeAlias = tuple[float, float, float, int, str]

TURN_PER_MOVE: Final = 9
"""A turn lasts at least so many times what a rank takes to sleep and wake: a tenth of its time is lost at most."""

TAIL: Final = 4
"""A rollout lasts at least so many times its work over its GPUs: its longest trajectories end late. One of r2e_gym
takes 512 s on 8 GPUs and still 438 s on 48, so more than five times there."""


DRAFTED: Final = -1
"""The revision of a holder that is not as its pipeline is."""


class Holder:
    """order: of registration. have, wants: ranks. level: GPUs that it has, by weight; the allocator evens it out.

    level_up, level_down: with one rank more, and one fewer.
    place: among those who want more: lowest level, then longest without a rank, then without a change; last its name.
    gpus: that it reaches. serving: GPUs of ranks that serve and may be taken. spare: of ranks that it has no use for.
    waits_since_s: since then it has had no rank at all. changed_s: when it last got or lost one.
    turn_s: how long a rank serves at least before others get their turn. left_gpu_s: work that remains.
    owed: ranks that it would need for another turn to have had what was its due.
    revision: of the pipeline when it was read.
    """

    def __init__(self, order: int, pipeline: PipelineView, turn_s: float) -> None:
        spec = pipeline.spec
        self.name, self.order, self.pipeline, self.gpus = spec.pipeline_id, order, pipeline, pipeline.gpus
        self.turn_s = max(turn_s, (spec.costs.sleep_s + spec.costs.wake_s) * TURN_PER_MOVE)
        self.have = self.wants = self.owed = self._num_moves = 0
        self.serving = self.spare = NO_GPUS
        self.changed_s = self.waits_since_s = self.left_gpu_s = 0.0
        self._ripe: dict[float, tuple[GpuSet, float]] = {}
        self._changed(DRAFTED)

    def read(self, slept: int, owed_gpu_s: float, now_s: float) -> None:
        """Be as the pipeline is, but for the ranks that a draft has put to sleep, given as bits."""
        pipeline = self.pipeline
        if self._num_moves != pipeline.num_moves:
            self._num_moves = pipeline.num_moves
            self._ripe.clear()
        serving = pipeline.serving_gpus & ~gpus_of(pipeline, slept) if slept else pipeline.serving_gpus
        wants = min(len(pipeline.ranks), pipeline.demand.remaining) if pipeline.is_built else 0
        have = ((pipeline.active | pipeline.loading | pipeline.promised) & ~slept).bit_count()
        if wants:
            self.serving = serving
            self.spare = _idle(pipeline, pipeline.active & ~slept, have - wants) if have > wants else NO_GPUS
        else:
            self.serving, self.spare = NO_GPUS, serving | gpus_of(pipeline, pipeline.promised & ~slept)
        self.have, self.wants, self.changed_s = have, wants, pipeline.changed_s
        self.waits_since_s = inf if have else min(pipeline.unserved_since_s, now_s)
        self.left_gpu_s = pipeline.demand.remaining_gpu_s
        self.owed = int(owed_gpu_s / (pipeline.tp * self.turn_s))
        self._changed(DRAFTED if slept else pipeline.revision)

    def _changed(self, revision: int) -> None:
        self.revision = revision
        self.level = self.level_with(0)
        self.level_up, self.level_down = self.level_with(1), self.level_with(-1)
        self.place: Place = self.level, self.waits_since_s, self.changed_s, self.order, self.name

    @property
    def as_giver(self) -> tuple[float, ...]:
        """All that `ripe` and `terms` depend on, and that changes."""
        return self._num_moves, self.have, self.owed, self.serving, self.changed_s

    def level_with(self, more: int) -> float:
        """The level that it would have with so many more ranks.

        Who has a rank counts as having one at least, and who has none as having none, whatever is owed: so nobody
        waits for ever behind a debt.
        """
        ranks = self.have + more
        counted = 0 if ranks <= 0 else ranks - self.owed if ranks > self.owed else 1
        return counted * self.pipeline.tp / self.pipeline.spec.weight

    def gain(self, now_s: float) -> None:
        """It gets a rank."""
        self.have += 1
        self.changed_s, self.waits_since_s = now_s, inf
        self._changed(DRAFTED)

    def lose(self, rank: int, now_s: float) -> None:
        """One of its ranks goes to sleep."""
        self.have -= 1
        self.changed_s = now_s
        self.serving &= ~self.pipeline.ranks[rank].gpus
        if not self.have:
            self.waits_since_s = now_s
        self._changed(DRAFTED)

    def ripe(self, now_s: float, hold_s: float) -> tuple[GpuSet, float]:
        """GPUs of ranks that have served for so long, and when there will be more of them."""
        gpus, next_s = self._ripe.get(hold_s, (NO_GPUS, now_s))
        if next_s <= now_s:
            gpus, next_s = NO_GPUS, inf
            for rank in gpu_ids(self.pipeline.active):
                one = self.pipeline.ranks[rank]
                if one.since_s + hold_s <= now_s:
                    gpus |= one.gpus
                else:
                    next_s = min(next_s, one.since_s + hold_s)
            self._ripe[hold_s] = gpus, next_s
        return gpus & self.serving, next_s

    def terms(self, taker: "Holder", min_hold_s: float, ranks: int = 1) -> tuple[float, float]:
        """From when on `taker` may have so many of its ranks for one of its own, and how long they must have served.

        At once where the giver is not the lower one afterwards. Otherwise the two take turns, each so long that their
        levels are equal on average: with x the time that the giver has the rank, and (1 - x) the taker,
        x * giver + (1 - x) * giver_without = x * taker + (1 - x) * taker_with. A turn begins with the last change of
        both; of the taker alone where it has nothing, so that nothing that happens to others makes it wait longer.
        """
        taker_with = taker.level_up
        giver_without = self.level_down if ranks == 1 else self.level_with(-ranks)
        if taker_with <= giver_without:
            return -inf, min_hold_s
        turns = (taker_with - giver_without) / (self.level - taker.level)
        since_s = self.changed_s if taker.have and self.changed_s > taker.changed_s else taker.changed_s
        return since_s + (turns if turns > 1.0 else 1.0) * self.turn_s, self.turn_s

    def patience_s(self, *, taken: bool) -> float:
        """How long one more rank may take to come, to be worth it. Without end for the first.

        With h GPUs and R GPU-seconds to go it ends sooner if R / h > delay. Where it is taken from somebody who has a
        use for it, it must also serve for longer than that: (R - h * delay) / (h + tp) > delay. R is the time that
        GPUs are wanted, `TAIL` times the work.
        """
        gpus = self.have * self.pipeline.tp
        return TAIL * self.left_gpu_s / (2 * gpus + self.pipeline.tp if taken else gpus) if gpus else inf


def _idle(pipeline: PipelineView, serving: int, most: int) -> GpuSet:
    """GPUs of ranks without a token in flight, at most so many; none where no rank has any: nobody has counted."""
    idle = [rank for rank in gpu_ids(serving) if not pipeline.ranks[rank].inflight_tokens]
    is_counted = len(idle) < serving.bit_count()
    return gpus_of(pipeline, sum(1 << rank for rank in idle[:most])) if is_counted else NO_GPUS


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
