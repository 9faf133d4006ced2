"""Turns the state of a pipeline's controller into the demand and progress that the pool allocates by."""

from collections.abc import Callable

from libra.core.ids import Place
from libra.core.views import ClusterView
from libra.fleet import events as ev
from libra.fleet.pipeline import PipelineSpec
from libra.fleet.progress import NUM_BUCKETS


class DemandReporter:
    """Demand is open while trajectories are admitted and unfinished, so it opens before their first turn is routed.

    serving_gpu_s: the GPU time that the pipeline's rollouts have had so far.
    """

    def __init__(
        self,
        spec: PipelineSpec,
        batch_size: int,
        tell: Callable[[ev.FleetEvent], None],
        serving_gpu_s: Callable[[], float],
    ) -> None:
        self.is_open = False
        self._name, self._num_ranks, self._batch_size = spec.pipeline_id, len(spec.rollout.ranks), batch_size
        self._tell, self._serving_gpu_s = tell, serving_gpu_s
        self._first_gpu_s = serving_gpu_s()
        self._rollout_id = -1
        self._version = -1
        self._num_ended = self._ended_before = 0  # trajectories: by now, and when the demand opened
        self._told: tuple[int, int, int] | None = None

    def follow(self, view: ClusterView, total_steps: int) -> None:
        """Call it after every step of the controller. Each train step begins a new rollout."""
        trainer, num_active = view.trainer, view.num_active
        self._num_ended = sum(map(view.count, (Place.FINISHED, Place.TRAINING, Place.TRAINED, Place.DROPPED)))
        if not num_active or trainer.version + trainer.stepping >= total_steps:
            self.close()
            return
        if not self.is_open or trainer.version != self._version:
            self._version = trainer.version
            self.open(max(self._batch_size, num_active))
        completed = self._num_ended - self._ended_before
        target = max(self._batch_size, completed + num_active)
        size = self._batch_size
        told = (
            NUM_BUCKETS * completed // size,
            NUM_BUCKETS * target // size,
            min(target - completed, self._num_ranks),
        )
        if told != self._told:
            self._told = told
            self._tell(ev.ProgressReported(self._name, self._rollout_id, completed, target))

    def open(self, target: int) -> None:
        """Ask for engines for so many trajectories."""
        gpu_s = self._serving_gpu_s() - self._first_gpu_s
        gpu_s_each = gpu_s / self._num_ended if gpu_s and self._num_ended else 1.0
        self.is_open, self._ended_before, self._told = True, self._num_ended, None
        self._rollout_id += 1
        self._tell(ev.DemandOpened(self._name, self._rollout_id, target, gpu_s_each))

    def close(self) -> None:
        """Let others have the engines' GPUs. No effect without open demand."""
        if self.is_open:
            self.is_open = False
            self._tell(ev.DemandClosed(self._name, self._rollout_id))
