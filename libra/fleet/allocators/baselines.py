"""Two baseline GPU allocators: round-robin assignment of replicas, and a static partition of the pool."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import TypeAlias

from libra.fleet.allocators.draft import Draft, barred, gpus_of, pick, ranks_on, serve_gangs
from libra.fleet.allocators.holders import Claims
from libra.fleet.pipeline import NO_GPUS, GpuSet, PipelineSpec
from libra.fleet.view import FleetPlan, FleetView, PipelineView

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
        if not self.turn_s > 0:
            raise ValueError(f"turn_s: {self.turn_s} must be above 0")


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
