"""The interface of a simulated pipeline, and the durations of its work other than rollout.

A tenant performs what `libra.fleet.member` asks for, on the pool's clock. `sim.fleet.fluid` and `sim.fleet.turns`
implement it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from libra.config.schema import ExperimentConfig
from libra.cost.hardware import find_gpu, find_model
from libra.cost.training._lengths import priced_length
from libra.cost.training.step_time import TrainCost
from libra.cost.transitions import TransitionCost
from libra.fleet.member import Ended, Work
from sim.model.world._step_price import StepPrice


class Tenant(Protocol):
    """Everything ends by a call of `ended`, at once or later, once."""

    def perform(self, work: Work, step: int, ended: Ended) -> None:
        """See `Work`. `DISPATCH` ends at once, `ROLLOUT` when all of its trajectories are there."""
        ...

    def wake(self, rank: int, ended: Ended) -> None:
        """The rank serves, with the weights published last."""
        ...

    def sleep(self, rank: int, ended: Ended) -> None:
        """The rank has given up what it was doing, which others go on with, and its GPUs are free."""
        ...

    def completed(self) -> int:
        """Trajectories that are there, of rollouts under way."""
        ...

    def inflight_tokens(self) -> tuple[int, ...]:
        """By rank: tokens that would be computed again, or be lost, if it went to sleep now."""
        ...


@dataclass(frozen=True, slots=True)
class WorkTimes:
    """Seconds; `libra.cost` has their sources.

    build_trainer_s, build_engines_s: until they are there, asleep. step_s: of a train step on so many tokens of so
    many trajectories, with the trainer's way back from the host. publish_s: with its way there. load_s: an engine
    takes new weights. save_s: of a checkpoint.
    """

    build_trainer_s: float
    build_engines_s: float
    step_s: Callable[[float, int], float]
    publish_s: float
    load_s: float
    save_s: float


def work_times(experiment: ExperimentConfig, tp: int) -> WorkTimes:
    """Of a pipeline with a trainer and engines of `tp` GPUs. Raises UserError."""
    sync = experiment.sync_cost()
    transitions = TransitionCost(sync, experiment.cost.transition)
    layout = experiment.train_layout()
    gpu, model = find_gpu(experiment.hardware_config), find_model(experiment.model_arch_config)
    train = TrainCost(gpu, model, layout, experiment.cost.train, experiment.cluster.gpus_per_node)
    unpark_s, park_s = transitions.unpark_trainer_s(layout), transitions.park_trainer_s(layout)

    def step_s(num_tokens: float, num_trajectories: int) -> float:
        return unpark_s + train.step_s(num_tokens, num_tokens / max(1, num_trajectories))

    def of_lengths(lengths: Sequence[int]) -> float:
        return unpark_s + train.step_s(sum(lengths), priced_length(lengths, train.config))

    return WorkTimes(
        build_trainer_s=transitions.config.join_boot_s + transitions.checkpoint_load_s(),
        build_engines_s=transitions.start_s(tp, warm=True) + transitions.sleep_s(tp, 2),
        step_s=StepPrice(step_s, of_lengths),
        publish_s=sync.publish_s(layout.num_gpus) + park_s,
        load_s=sync.load_s(tp),
        save_s=transitions.checkpoint_save_s(),
    )
