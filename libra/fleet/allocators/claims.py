"""Analysis of which GPUs pipelines compete for, to place rollout replicas where preemption is rarest."""

from libra.fleet.allocators.draft import pick
from libra.fleet.gpus import NO_GPUS, GpuSet
from libra.fleet.view import FleetView, PipelineView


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
