"""Three baseline GPU allocators: round-robin, a static partition, and a division by remaining work.

`gap_ratio` divides rollout GPUs by remaining work. It reproduces the rule of external schedulers such as RLix, for
comparison with Libra.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from math import floor
from typing import TypeAlias

from libra.core.ranges import positive, within
from libra.fleet.allocators.draft import Draft, barred, gpus_of, pick, ranks_on, serve_gangs
from libra.fleet.allocators.holders import Claims
from libra.fleet.pipeline import NO_GPUS, GpuSet, PipelineSpec, gpu_ids
from libra.fleet.view import NO_CHANGE, FleetPlan, FleetView, GangState, PipelineView

Choice: TypeAlias = Callable[[PipelineView, GpuSet], int | None]
"""A function that returns a pipeline's next replica that fits within the given GPUs, or None."""


@dataclass(frozen=True, slots=True)
class RoundRobinConfig:
    """Options of the allocator that assigns rollout replicas to the pipelines in turn."""

    turn_s: float = 300.0
    """The interval at which the next pipeline gets first pick. The default is about ten times the cost of
    moving a replica.
    """

    def __post_init__(self) -> None:
        positive(self, "turn_s")


class RoundRobin:
    """An allocator that gives one replica in turn to each pipeline that needs rollout GPUs.

    All-or-nothing requests, such as a trainer's, go first, in request order. Every decision redistributes all
    other GPUs. The pipeline that chooses first rotates over time, so each is served. A pipeline prefers the
    GPUs on which it already serves, then idle GPUs, then any. Pipeline weights and the cost of moving
    replicas are ignored.
    """

    minds_progress = False

    def __init__(self, config: RoundRobinConfig | None = None) -> None:
        self._config = config or RoundRobinConfig()

    def decide(self, view: FleetView) -> FleetPlan:
        """Assign the GPUs round-robin, and return the sleeps and wakes needed to match that assignment."""
        draft = Draft(view)
        reserved, look_again_s = barred(view, serve_gangs(draft))
        turn = int(view.now_s // self._config.turn_s)
        wanting = [name for name, one in view.pipelines.items() if one.is_built and one.demand.is_open]
        if len(wanting) > 1:
            first = turn % len(wanting)
            wanting = wanting[first:] + wanting[:first]
            look_again_s = min(look_again_s, (turn + 1) * self._config.turn_s)
        assigned = _deal(draft, {name: view.pipelines[name] for name in wanting}, ~reserved)
        for name, gpus in assigned.items():
            pipeline = view.pipelines[name]
            for rank in ranks_on(pipeline, gpus & ~pipeline.serving_gpus):
                for other, victim in draft.in_the_way(pipeline.ranks[rank].gpus & ~draft.room):
                    draft.sleep(other, victim, f"{name} was dealt its GPUs")
                draft.wake(name, rank, "dealt")
        return draft.plan(look_again_s)


def _deal(draft: Draft, pipelines: dict[str, PipelineView], allowed: GpuSet) -> dict[str, GpuSet]:
    """Assign GPUs round-robin and return each pipeline's GPUs.

    A replica that is already waking keeps its GPUs, and uses up one of its pipeline's turns.
    """
    serving = NO_GPUS
    for name, one in draft.view.pipelines.items():
        serving |= one.serving_gpus & ~gpus_of(one, draft.slept.get(name, 0))

    def choose(pipeline: PipelineView, room: GpuSet) -> int | None:
        rank = pick(pipeline, room & serving, among=pipeline.active)
        if rank is None:
            rank = pick(pipeline, room & draft.room & allowed)
        return pick(pipeline, room & allowed) if rank is None else rank

    coming = {name: float((one.loading | one.promised).bit_count()) for name, one in pipelines.items()}
    steps = dict.fromkeys(pipelines, 1.0)
    return deal(pipelines, draft.room | serving, choose, steps=steps, begun=coming)


@dataclass(frozen=True, slots=True)
class StaticSplitConfig:
    """The allocator that gives each pipeline a fixed set of GPUs has no options."""


class StaticSplit:
    """An allocator that gives each pipeline a fixed set of rollout GPUs, whether or not it uses them.

    A pipeline gets the GPUs that no other pipeline may use. The rest go replica by replica to the pipeline
    with the fewest GPUs per weight, avoiding other pipelines' trainers if possible. The partition changes
    only when pipelines join or leave. With more pipelines than replicas, the last get none until another
    pipeline leaves.

    All-or-nothing requests, such as a trainer's, go first, in request order. Preempted GPUs then return to
    their owner.
    """

    minds_progress = False

    def __init__(self, config: StaticSplitConfig | None = None) -> None:
        self._specs: list[PipelineSpec] = []
        self._own: dict[str, GpuSet] = {}

    def decide(self, view: FleetView) -> FleetPlan:
        """Return a plan that serves waiting GPU requests, then wakes needed replicas on their fixed GPUs."""
        draft = Draft(view)
        reserved, look_again_s = barred(view, serve_gangs(draft))
        own = self._split(view)
        # GPUs of replicas outside their partition, woken while there were fewer pipelines.
        misplaced = NO_GPUS
        for name, pipeline in view.pipelines.items():
            # These GPUs have just been granted to a gang.
            slept = gpus_of(pipeline, draft.slept.get(name, 0))
            misplaced |= pipeline.serving_gpus & ~own[name] & ~slept
        for name, pipeline in view.pipelines.items():
            allowed = own[name] & ~reserved if pipeline.is_built and pipeline.demand.is_open else NO_GPUS
            while (rank := pick(pipeline, (draft.room | misplaced) & allowed)) is not None:
                gpus = pipeline.ranks[rank].gpus
                for other, victim in draft.in_the_way(gpus & ~draft.room):
                    draft.sleep(other, victim, f"its GPUs are of {name} now")
                draft.wake(name, rank, "its own GPUs")
                misplaced &= ~gpus
        return draft.plan(look_again_s)

    def _split(self, view: FleetView) -> dict[str, GpuSet]:
        """Return each pipeline's fixed GPUs, recomputing the partition if pipelines have joined or left."""
        specs = [pipeline.spec for pipeline in view.pipelines.values()]
        if specs != self._specs:
            claims = Claims(view)
            steps = {name: one.tp / one.spec.weight for name, one in view.pipelines.items()}
            self._own = deal(
                view.pipelines, view.all_gpus, lambda one, room: claims.pick(one, room, among=-1), steps=steps
            )
            self._specs = specs
        return self._own


def deal(
    pipelines: Mapping[str, PipelineView],
    room: GpuSet,
    choose: Choice,
    *,
    steps: Mapping[str, float],
    begun: Mapping[str, float] | None = None,
) -> dict[str, GpuSet]:
    """Distribute the GPUs in `room` one replica at a time, and return each pipeline's GPUs.

    The pipeline with the smallest total so far picks next, using `choose`. Ties go to the first listed. No
    GPU is assigned twice.

    Args:
        steps: How much each replica adds to a pipeline's total.
        begun: Each pipeline's initial total.
    """
    assigned = dict.fromkeys(pipelines, NO_GPUS)
    queue = [(begun[name] if begun else 0.0, order, name) for order, name in enumerate(pipelines)]
    heapify(queue)
    while queue:
        score, order, name = heappop(queue)
        rank = choose(pipelines[name], room)
        if rank is not None:
            gpus = pipelines[name].ranks[rank].gpus
            assigned[name] |= gpus
            room &= ~gpus
            heappush(queue, (score + steps[name], order, name))
    return assigned


@dataclass(frozen=True, slots=True)
class GapRatioConfig:
    """Options of the allocator that divides rollout GPUs by remaining work.

    The defaults match the published algorithm (RLix's) that it reproduces.
    """

    min_gap: float = 0.0
    """A pipeline gains or loses GPUs only if its fractions of the work and of the GPUs differ by more than this."""
    poll_gap: float = 0.1
    """The allocator runs again without a new event if a pipeline's fractions of the work and of the GPUs
    differ by more than this.
    """

    def __post_init__(self) -> None:
        within(self, "[0, 1)", "min_gap", "poll_gap")


class GapRatio:
    """A baseline allocator that divides rollout GPUs in proportion to each pipeline's remaining work.

    1. Nothing is planned while any replica is waking or going to sleep. Events in that time are considered
       afterwards.
    2. Gangs (all-or-nothing GPU requests) go by priority, then request order. Replicas on their GPUs sleep
       even if the gang cannot be granted.
    3. A pipeline's work is its remaining trajectories times its TP size. Until its rollout gets a first
       replica, the whole batch is counted a second time.
    4. All idle or serving GPUs are shared in proportion to work, in whole replicas and at least one each.
    5. The pipeline furthest below its share gets the next replica, from idle GPUs or a pipeline above its
       share, until nothing moves.

    Known flaws are kept for comparison:

    - Replicas repeatedly sleep and wake under a blocked gang.
    - Large gangs starve behind small ones.
    - A pipeline that has started a rollout but reported no progress gives up no GPUs.
    - GPUs gained by the double count in rule 3 are later taken back.
    - Shares include GPUs that a pipeline cannot use.
    - With more pipelines than replicas, the last by name get nothing.
    """

    def __init__(self, config: GapRatioConfig | None = None) -> None:
        self._config = config or GapRatioConfig()

    def decide(self, view: FleetView) -> FleetPlan:
        """Return a plan that serves waiting GPU requests, and then divides rollout GPUs by remaining work."""
        if any(one.promised or one.loading or one.draining for one in view.pipelines.values()):
            return NO_CHANGE
        if not view.news and not self._is_uneven(view):
            return NO_CHANGE
        draft = Draft(view)
        _serve_gangs(draft)
        _Generation(draft, self._config.min_gap).share_out()
        return draft.plan()

    def _is_uneven(self, view: FleetView) -> bool:
        """Return whether to replan without new events, because a pipeline is starved or far from its share."""
        listed = [one for one in view.pipelines.values() if _is_competing(one)]
        if any(gang.state is GangState.WAITING for gang in view.gangs.values()) or any(
            map(_awaits_first_replica, listed)
        ):
            return False
        if any(one.demand.remaining and not one.active for one in listed):
            return True
        work = sum(one.demand.remaining * one.tp for one in listed)
        gpus = sum(one.serving_gpus.bit_count() for one in listed)
        if len(listed) < 2 or not work or not gpus:
            return False
        listed.sort(key=lambda one: one.demand.completed / one.demand.target)
        return any(
            abs(one.demand.remaining * one.tp / work - one.serving_gpus.bit_count() / gpus)
            > self._config.poll_gap
            for one in listed[: (len(listed) + 1) // 2]
        )


def _awaits_first_replica(pipeline: PipelineView) -> bool:
    return pipeline.demand.is_open and not pipeline.demand.served


def _is_competing(pipeline: PipelineView) -> bool:
    """Return whether a pipeline is included when rollout GPUs are divided.

    Its running rollout must be waiting for a first replica or have reported progress.
    """
    return (
        pipeline.is_built
        and pipeline.demand.is_open
        and (_awaits_first_replica(pipeline) or pipeline.demand.reported)
    )


def _serve_gangs(draft: Draft) -> None:
    view = draft.view
    waiting = [gang for gang in view.gangs.values() if gang.state is GangState.WAITING]
    for gang in sorted(waiting, key=lambda gang: gang.priority):
        for name, rank in draft.in_the_way(gang.gpus & ~draft.room):
            draft.sleep(name, rank, f"{gang.cluster_id} waits")
        if not gang.gpus & ~draft.room:
            draft.grant(gang, "its GPUs are free or of rollout")


@dataclass(slots=True)
class _Share:
    """One pipeline's current and target share of the rollout GPUs during a decision.

    Attributes:
        have, goal: Its current and target GPU counts.
        give: A bit mask of the replicas that it can still donate.
        left: The fraction of its target trajectories that remains.
    """

    name: str
    pipeline: PipelineView
    have: int
    give: int
    work: int
    left: float
    share: float = 0.0
    goal: int = 0
    gap: float = 0.0

    @property
    def budget(self) -> int:
        """The number of replicas that the pipeline has beyond its share, and so may give up."""
        tp = self.pipeline.tp
        return max(0, self.have // tp - max(1, self.goal // tp))


class _Generation:
    """One pass that computes each pipeline's share of the rollout GPUs and moves replicas to match."""

    def __init__(self, draft: Draft, min_gap: float) -> None:
        self._draft = draft
        self._min_gap = min_gap
        self._shares: list[_Share] = []
        for name, one in draft.view.pipelines.items():
            if not _is_competing(one):
                continue
            demand = one.demand
            remaining = demand.remaining + demand.target * _awaits_first_replica(one)
            active = one.active & ~draft.slept.get(name, 0)
            have = active.bit_count() * one.tp
            left = remaining / demand.target
            self._shares.append(_Share(name, one, have, active, remaining * one.tp, left))
        work = sum(one.work for one in self._shares)
        self._gpus = draft.room.bit_count() + sum(one.have for one in self._shares)
        for one in self._shares if self._gpus else ():
            tp = one.pipeline.tp
            one.share = one.work / work if work else 0.0
            one.goal = max(floor(one.share * self._gpus / tp + 0.5), 1) * tp

    def share_out(self) -> None:
        """Give rollout replicas to pipelines below their target share of GPUs until no more can be assigned."""
        while self._gpus:
            for one in self._shares:
                one.gap = one.share - one.have / self._gpus
            takers = [one for one in self._shares if one.gap > self._min_gap and one.have < one.goal]
            takers.sort(key=lambda one: (-one.gap / one.share, -one.gap, one.name))
            if not any(map(self._give_one, takers)):
                return

    def _give_one(self, taker: _Share) -> bool:
        """Try to wake one more replica for the pipeline `taker`, and return whether that succeeded.

        Prefer idle GPUs. Otherwise preempt pipelines above their share, first those with the largest fraction
        of work left. Ties go to the lowest replica index.
        """
        donors = [one for one in self._shares if one.gap < -self._min_gap and one.budget]
        donors.sort(key=lambda one: one.gap)
        best: tuple[tuple[float, ...], int, list[tuple[_Share, int]]] | None = None
        idle = pick(taker.pipeline, self._draft.room)
        for rank in gpu_ids(taker.pipeline.asleep) if idle is None and donors else ():
            given = _find_donors(donors, taker.pipeline.ranks[rank].gpus & ~self._draft.room)
            score = tuple(-donor.left for donor, _ in given)
            if given and (best is None or score < best[0]):
                best = score, rank, given
        if best is not None:
            _, idle, given = best
            for donor, donated in given:
                self._draft.sleep(donor.name, donated, f"{taker.name} is further below its share")
                donor.give &= ~(1 << donated)
                donor.have -= donor.pipeline.tp
        if idle is None:
            return False
        self._draft.wake(taker.name, idle, f"share {taker.share:.2f}, {taker.have} of {taker.goal} GPUs")
        taker.have += taker.pipeline.tp
        return True


def _find_donors(donors: list[_Share], missing: GpuSet) -> list[tuple[_Share, int]]:
    """Choose replicas of the `donors` pipelines to put to sleep so that all `missing` GPUs become free.

    Donors are tried in the given order. Return [] if they cannot spare enough.
    """
    given: list[tuple[_Share, int]] = []
    for donor in donors:
        budget = donor.budget
        for rank in ranks_on(donor.pipeline, missing & donor.pipeline.serving_gpus):
            if budget and donor.give >> rank & 1:
                given.append((donor, rank))
                missing &= ~donor.pipeline.ranks[rank].gpus
                budget -= 1
        if not missing:
            return given
    return []
