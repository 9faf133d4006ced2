"""The interface of a pipeline's simulated backend, and the durations of its non-rollout work.

A backend (`PipelineModel`) performs the work that `libra.fleet.pipeline_loops` requests, on the pool's clock.
`sim.fleet.fluid` implements it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from libra.config.schema import ExperimentConfig
from libra.cost.hardware import find_gpu, find_model
from libra.cost.training.lengths import priced_length
from libra.cost.training.step_time import TrainCost
from libra.cost.transitions import TransitionCost
from libra.fleet.pipeline_loops import Ended, Work
from sim.backend.step_time import StepPrice


class PipelineModel(Protocol):
    """The interface of the simulated backend of one pipeline in a shared GPU pool.

    Each operation calls its `ended` callback exactly once, immediately or later.
    """

    def perform(self, work: Work, step: int, ended: Ended) -> None:
        """Simulate a piece of work, such as a train step, and call `ended` when done.

        `DISPATCH` ends immediately, and `ROLLOUT` once all its trajectories have finished.
        """
        ...

    def wake(self, rank: int, ended: Ended) -> None:
        """Wake a rollout replica, and call `ended` once it serves the latest published weights."""
        ...

    def sleep(self, rank: int, ended: Ended) -> None:
        """Put a rollout replica to sleep, passing its work to others, and call `ended` once its GPUs are free."""
        ...

    def completed(self) -> int:
        """Return the number of finished trajectories in the running rollouts."""
        ...

    def inflight_tokens(self) -> tuple[int, ...]:
        """Return, for each replica, the tokens that would be lost or recomputed if it slept now."""
        ...


@dataclass(frozen=True, slots=True)
class WorkTimes:
    """The durations of a pipeline's non-rollout work, in seconds, from `libra.cost`.

    Attributes:
        build_trainer_s, build_engines_s: The time until each is built and asleep.
        step_s: A train step's duration for given token and trajectory counts, including reloading the trainer
            from host memory.
        publish_s: The time to publish weights and offload the trainer.
        load_s: The time for an engine to load new weights.
        save_s: The time to save a checkpoint.
    """

    build_trainer_s: float
    build_engines_s: float
    step_s: Callable[[float, int], float]
    publish_s: float
    load_s: float
    save_s: float


def work_times(experiment: ExperimentConfig, tp: int, train_scale: float = 1.0) -> WorkTimes:
    """Compute the durations of a pipeline's non-rollout work.

    Args:
        tp: The TP size of its rollout engines.
        train_scale: The fraction of a train step's computation that remains if prompts are shared.

    Raises:
        UserError: If the experiment is invalid.
    """
    sync = experiment.sync_cost()
    transitions = TransitionCost(sync, experiment.cost.transition)
    layout = experiment.train_layout()
    gpu, model = find_gpu(experiment.hardware_config), find_model(experiment.model_arch_config)
    train = TrainCost(gpu, model, layout, experiment.cost.train, experiment.cluster.gpus_per_node)
    unpark_s, park_s = transitions.unpark_trainer_s(layout), transitions.park_trainer_s(layout)

    def step_s(num_tokens: float, num_trajectories: int) -> float:
        return unpark_s + train_scale * train.step_s(num_tokens, num_tokens / max(1, num_trajectories))

    def of_lengths(lengths: Sequence[int]) -> float:
        return unpark_s + train_scale * train.step_s(sum(lengths), priced_length(lengths, train.config))

    return WorkTimes(
        build_trainer_s=transitions.config.join_boot_s + transitions.checkpoint_load_s(),
        build_engines_s=transitions.start_s(tp, warm=True) + transitions.sleep_s(tp, 2),
        step_s=StepPrice(step_s, of_lengths),
        publish_s=sync.publish_s(layout.num_gpus) + park_s,
        load_s=sync.load_s(tp),
        save_s=transitions.checkpoint_save_s(),
    )
