"""A baseline GPU allocator that assigns rollout replicas round-robin."""

from dataclasses import dataclass

from libra.fleet.allocators.deal import deal
from libra.fleet.allocators.draft import Draft, gpus_of, pick, ranks_on
from libra.fleet.allocators.gangs import barred, serve_gangs
from libra.fleet.gpus import NO_GPUS, GpuSet
from libra.fleet.view import FleetPlan, FleetView, PipelineView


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
