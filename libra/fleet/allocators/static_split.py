"""A baseline GPU allocator that partitions the pool statically."""

from dataclasses import dataclass

from libra.fleet.allocators.claims import Claims
from libra.fleet.allocators.deal import deal
from libra.fleet.allocators.draft import Draft, gpus_of, pick
from libra.fleet.allocators.gangs import barred, serve_gangs
from libra.fleet.gpus import NO_GPUS, GpuSet
from libra.fleet.pipeline import PipelineSpec
from libra.fleet.view import FleetPlan, FleetView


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
