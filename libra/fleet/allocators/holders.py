"""The fair-share allocator's cache of each pipeline's replicas and of when others may take them.

Only pipelines affected by an event are refreshed. Failures to get a replica are cached too, and retried only
when one of their causes changes. The cache only saves time: a fresh one gives the same plan.
"""

from collections.abc import Mapping
from math import inf
from operator import is_
from typing import Final, TypeAlias

from libra.core.value import value
from libra.fleet.allocators.draft import Draft, gpus_of, pick
from libra.fleet.pipeline import NO_GPUS, GpuSet, gpu_ids
from libra.fleet.view import FleetView, PipelineView

Place: TypeAlias = tuple[float, float, float, int, str]

_TURN_PER_MOVE: Final = 9
"""The minimum time slice, as a multiple of a replica's sleep plus wake time. This caps the overhead at 10 %."""

TAIL: Final = 4
"""The assumed minimum ratio of a rollout's duration to its work per GPU, due to long-tail trajectories.

An r2e_gym rollout takes 512 s on 8 GPUs and still 438 s on 48, where the ratio thus exceeds five.
"""


_DRAFTED: Final = -1
"""The revision that marks a `Holder` as out of sync with its pipeline, such as after draft changes."""


class Holder:
    """The fair-share allocator's cached state of one pipeline.

    Attributes:
        order: Its index in order of admission.
        have, wants: Its current and desired replica counts.
        level: Its GPUs divided by its weight, which the allocator equalizes. The `owed` replicas are
            subtracted first, but a pipeline that has replicas counts at least one.
        level_up, level_down: Its level with one replica more or fewer.
        place: Its sort key in the queue for replicas: lowest level first, then longest without a replica,
            then longest unchanged, then by `order`. The key ends with its name.
        gpus: The GPUs that its rollout can use.
        serving: The GPUs of its serving replicas that may be taken.
        spare: The GPUs of replicas that it does not need.
        waits_since_s: Since when it has had no replica, or infinity if it has one.
        changed_s: When it last gained or lost a replica.
        turn_s: The time slice when it takes turns on GPUs with another pipeline. A replica serves at least
            this long before the other gets its turn.
        left_gpu_s: Its remaining work.
        owed: The extra replicas that it would need for one time slice to catch up with its fair share.
        revision: The pipeline's change counter at the last refresh.
    """

    def __init__(self, order: int, pipeline: PipelineView, turn_s: float) -> None:
        spec = pipeline.spec
        self.name, self.order, self.pipeline, self.gpus = spec.pipeline_id, order, pipeline, pipeline.gpus
        self.turn_s = max(turn_s, (spec.costs.sleep_s + spec.costs.wake_s) * _TURN_PER_MOVE)
        self.have = self.wants = self.owed = self._num_moves = 0
        self.serving = self.spare = NO_GPUS
        self.changed_s = self.waits_since_s = self.left_gpu_s = 0.0
        self._ripe: dict[float, tuple[GpuSet, float]] = {}
        self._update_levels(_DRAFTED)

    def read(self, slept: int, owed_gpu_s: float, now_s: float) -> None:
        """Refresh the cache from the pipeline, treating the replicas in the bit mask `slept` as asleep."""
        pipeline = self.pipeline
        if self._num_moves != pipeline.num_moves:
            self._num_moves = pipeline.num_moves
            self._ripe.clear()
        serving = pipeline.serving_gpus & ~gpus_of(pipeline, slept) if slept else pipeline.serving_gpus
        wants = min(len(pipeline.ranks), pipeline.demand.remaining) if pipeline.is_built else 0
        have = ((pipeline.active | pipeline.loading | pipeline.promised) & ~slept).bit_count()
        if wants:
            self.serving = serving
            self.spare = (
                _idle_gpus(pipeline, pipeline.active & ~slept, have - wants) if have > wants else NO_GPUS
            )
        else:
            self.serving, self.spare = NO_GPUS, serving | gpus_of(pipeline, pipeline.promised & ~slept)
        self.have, self.wants, self.changed_s = have, wants, pipeline.changed_s
        self.waits_since_s = inf if have else min(pipeline.unserved_since_s, now_s)
        self.left_gpu_s = pipeline.demand.remaining_gpu_s
        self.owed = int(owed_gpu_s / (pipeline.tp * self.turn_s))
        self._update_levels(_DRAFTED if slept else pipeline.revision)

    def _update_levels(self, revision: int) -> None:
        self.revision = revision
        self.level = self.level_with(0)
        self.level_up, self.level_down = self.level_with(1), self.level_with(-1)
        self.place: Place = self.level, self.waits_since_s, self.changed_s, self.order, self.name

    @property
    def as_giver(self) -> tuple[float, ...]:
        """A snapshot of the state that decides when others may take this pipeline's replicas.

        If the snapshot is unchanged, so are the results of the methods `ripe` and `terms` for the same arguments.
        """
        return self._num_moves, self.have, self.owed, self.serving, self.changed_s

    def level_with(self, more: int) -> float:
        """Return the pipeline's GPUs divided by its weight, if it had `more` additional replicas.

        Replicas owed to it for past shortfalls are subtracted first. A pipeline with replicas still counts at
        least one, and a pipeline without replicas counts zero, whatever it is owed. It therefore comes first and
        never starves.
        """
        ranks = self.have + more
        counted = 0 if ranks <= 0 else ranks - self.owed if ranks > self.owed else 1
        return counted * self.pipeline.tp / self.pipeline.spec.weight

    def gain(self, now_s: float) -> None:
        """Record that the pipeline gains a rollout replica."""
        self.have += 1
        self.changed_s, self.waits_since_s = now_s, inf
        self._update_levels(_DRAFTED)

    def lose(self, rank: int, now_s: float) -> None:
        """Record that one of the pipeline's replicas goes to sleep."""
        self.have -= 1
        self.changed_s = now_s
        self.serving &= ~self.pipeline.ranks[rank].gpus
        if not self.have:
            self.waits_since_s = now_s
        self._update_levels(_DRAFTED)

    def ripe(self, now_s: float, hold_s: float) -> tuple[GpuSet, float]:
        """Return the GPUs of replicas that have served for `hold_s`, and when the next replica reaches that age."""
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
        """Compute when the pipeline `taker` may gain one replica by preempting `ranks` of this pipeline's.

        Preemption is immediate if this pipeline (the giver) keeps at least as many GPUs per weight as the
        taker. Otherwise the two take turns, so that their average GPUs per weight are equal. If the giver has
        the replica for a fraction x of the time:

            x * giver + (1 - x) * giver_without = x * taker + (1 - x) * taker_with

        A turn starts when either pipeline last gained or lost a replica. If the taker has none, the giver's
        changes are ignored, so that they cannot prolong its wait.

        Returns:
            The earliest time of preemption, and how long the preempted replicas must have served.
        """
        taker_with = taker.level_up
        giver_without = self.level_down if ranks == 1 else self.level_with(-ranks)
        if taker_with <= giver_without:
            return -inf, min_hold_s
        turns = (taker_with - giver_without) / (self.level - taker.level)
        since_s = self.changed_s if taker.have and self.changed_s > taker.changed_s else taker.changed_s
        return since_s + (turns if turns > 1.0 else 1.0) * self.turn_s, self.turn_s

    def patience_s(self, *, taken: bool) -> float:
        """Return the longest startup delay at which one more replica is still worthwhile.

        Any delay is acceptable for a first replica. Otherwise, let h be the pipeline's GPUs and R its
        remaining GPU-seconds, multiplied by `TAIL` to allow for long-tail trajectories. The rollout ends
        sooner if R / h > delay.

        Args:
            taken: Whether the GPUs come from a pipeline that needs them. The replica must then also serve for
                longer than the delay: (R - h * delay) / (h + tp) > delay.
        """
        gpus = self.have * self.pipeline.tp
        return TAIL * self.left_gpu_s / (2 * gpus + self.pipeline.tp if taken else gpus) if gpus else inf


def _idle_gpus(pipeline: PipelineView, serving: int, most: int) -> GpuSet:
    """Return the GPUs of up to `most` serving replicas that have no tokens in flight.

    If all replicas appear idle, assume that tokens are not being counted, and return no GPUs.
    """
    idle = [rank for rank in gpu_ids(serving) if not pipeline.ranks[rank].inflight_tokens]
    is_counted = len(idle) < serving.bit_count()
    return gpus_of(pipeline, sum(1 << rank for rank in idle[:most])) if is_counted else NO_GPUS


@value
class Refusal:
    """A cached record that a pipeline could not get another replica.

    Attributes:
        until_s: The earliest time at which waiting alone could change the outcome.
        givers: The donor pipelines that were tried.
    """

    place: Place
    until_s: float
    givers: tuple[str, ...]


class Holders:
    """The fair-share allocator's cache of per-pipeline state, valid while the set of pipelines is unchanged.

    Args:
        turn_s: The time slice of pipelines that take turns on GPUs.

    Attributes:
        wanting: The pipelines that need replicas.
        spare: The GPUs of unneeded replicas, at the last refresh.
        refusals: Each pipeline's last failure to get a replica, kept while a retry would fail too.
        withdrawn: Failures removed from `refusals` because a retry may succeed. The caller clears this list.
    """

    def __init__(self, view: FleetView, turn_s: float) -> None:
        self._pipelines = list(view.pipelines.values())
        self._all = [Holder(order, one, turn_s) for order, one in enumerate(self._pipelines)]
        self._neighbours: dict[Holder, list[Holder]] = {}
        self._owed_gpu_s: Mapping[str, float] = {}
        self._sources = NO_GPUS, NO_GPUS, NO_GPUS
        costs = [one.spec.costs for one in self._pipelines]
        # An upper bound on any sleep plus any wake. A pipeline that can wait this long is never denied a
        # replica because the move is too slow.
        self._ample_s = 3.0 * max((one.sleep_s + one.wake_s for one in costs), default=0.0)
        self.claims = Claims(view)
        self.wanting: dict[str, Holder] = {}
        self.spare = NO_GPUS
        self.refusals: dict[Holder, Refusal] = {}
        self.withdrawn: list[Refusal] = []

    def are_of(self, view: FleetView) -> bool:
        """Return whether this cache was built for exactly the pipelines in `view`."""
        pipelines = view.pipelines.values()
        return len(pipelines) == len(self._pipelines) and all(map(is_, pipelines, self._pipelines))

    def neighbours(self, holder: Holder) -> list[Holder]:
        """Return the other pipelines whose rollout GPUs overlap with `holder`'s."""
        found = self._neighbours.get(holder)
        if found is None:
            found = [one for one in self._all if one.gpus & holder.gpus and one is not holder]
            self._neighbours[holder] = found
        return found

    def read(self, draft: Draft) -> None:
        """Refresh the cached state of pipelines that changed since the last allocation decision.

        Replicas that `draft` puts to sleep count as asleep.
        """
        owed_gpu_s, slept, now_s = draft.view.owed_gpu_s, draft.slept, draft.view.now_s
        changed = self._all
        if owed_gpu_s is self._owed_gpu_s:
            changed = [one for one in changed if one.revision != one.pipeline.revision or one.name in slept]
        self._owed_gpu_s = owed_gpu_s
        for one in changed:  # Clear all old spare GPUs first, because a GPU may have moved between pipelines.
            self.spare ^= one.spare
        for one in changed:
            self._read(one, slept.get(one.name, 0), owed_gpu_s.get(one.name, 0.0), now_s)
            self.spare |= one.spare
            if one.wants:
                self.wanting[one.name] = one
            else:
                self.wanting.pop(one.name, None)
        for one in [one for one, refusal in self.refusals.items() if refusal.until_s <= now_s]:
            self._invalidate(one)

    def _read(self, one: Holder, slept: int, owed_gpu_s: float, now_s: float) -> None:
        before, place, serving, spare = one.as_giver, one.place, one.serving, one.spare
        was_patient = one in self.refusals and self._accepts_any_move_cost(one)
        one.read(slept, owed_gpu_s, now_s)
        if one.as_giver != before:
            self.has_changed(one, serving | one.serving, max(place[0], one.level))
        elif not (was_patient and one.place == place and self._accepts_any_move_cost(one)):
            self._invalidate(one)
        if one.spare != spare:
            self._invalidate_on_gpus(spare ^ one.spare)

    def _accepts_any_move_cost(self, one: Holder) -> bool:
        """Return whether a pipeline wants another replica and would benefit even from the slowest handover.

        While that holds, its rollout progress cannot affect the allocation.
        """
        return one.have < one.wants and one.patience_s(taken=True) >= self._ample_s

    def has_changed(self, holder: Holder, serving: GpuSet, level: float) -> None:
        """Let pipelines that failed to get a replica retry, if a change to the pipeline `holder` affects them.

        Args:
            serving: The GPUs on which `holder` served before or after the change.
            level: The higher of its GPUs per weight before and after.
        """
        self._invalidate(holder)
        for one in self.neighbours(holder) if serving else ():
            if one.level < level and one.gpus & serving and one in self.refusals:
                self._invalidate(one)

    def set_sources(self, room: GpuSet, spare: GpuSet, barred: GpuSet) -> None:
        """Record which GPUs are free (`room`), used by unneeded replicas (`spare`) or reserved (`barred`).

        Pipelines that failed to get a replica may retry if any of their GPUs changed category.
        """
        old_room, old_spare, old_barred = self._sources
        self._sources = room, spare, barred
        changed = (room ^ old_room) | (spare ^ old_spare) | (barred ^ old_barred)
        if changed:
            self._invalidate_on_gpus(changed)

    def _invalidate_on_gpus(self, gpus: GpuSet) -> None:
        for one in [one for one in self.refusals if one.gpus & gpus]:
            self._invalidate(one)

    def _invalidate(self, holder: Holder) -> None:
        if holder in self.refusals:
            self.withdrawn.append(self.refusals.pop(holder))


class Claims:
    """A summary of which GPUs several pipelines may use, and which they train on, for placing replicas."""

    def __init__(self, view: FleetView) -> None:
        named, self._contested = NO_GPUS, NO_GPUS
        self._trained, trained_by_several = NO_GPUS, NO_GPUS
        for pipeline in view.pipelines.values():
            own = pipeline.gpus | pipeline.gang_gpus
            self._contested |= named & own
            named |= own
            trained_by_several |= self._trained & pipeline.gang_gpus
            self._trained |= pipeline.gang_gpus
        self._trained_by_several = trained_by_several

    def alone(self, pipeline: PipelineView) -> GpuSet:
        """Return the pipeline's rollout GPUs that no other pipeline may use."""
        return pipeline.gpus & ~self._contested

    def disturbed(self, pipeline: PipelineView) -> GpuSet:
        """Return the pipeline's rollout GPUs that other pipelines use for non-rollout work, such as training."""
        others = self._trained_by_several | (self._trained & ~pipeline.gang_gpus)
        return pipeline.gpus & others

    def pick(self, pipeline: PipelineView, room: GpuSet, among: int | None = None) -> int | None:
        """Return the index of a replica whose GPUs are all in `room`, or None.

        Prefer GPUs that no other pipeline may use, then GPUs on which no other pipeline trains.

        Args:
            among: A bit mask of candidates. The default is the sleeping replicas.
        """
        for within in (self.alone(pipeline), ~self.disturbed(pipeline), -1):
            rank = pick(pipeline, room & within, among)
            if rank is not None:
                return rank
        return None
