"""Estimates a plan's train step time by simulating a few steps, for the planner."""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from math import inf
from typing import Any, Final

from libra.config._workload import kept_share
from libra.config.choices import EVERY_KIND
from libra.config.planning import plan_settings
from libra.config.resolved import Resolved
from libra.core.events import TrainStepFinished
from libra.core.step import Step
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.workloads.environment import episode_slots
from sim.model.cluster import build_world
from sim.runner.assembly import make_driver
from sim.runner.evaluation.drawn import DrawnSource
from sim.runner.shortening import first_steps

FILLING: Final = 1 / 3
"""The fraction of initial steps excluded from the mean as pipeline warm-up."""

_OVERSAMPLING_FACTOR: Final = 16
"""The number of trajectories generated for each one that training needs. If too many are dropped, for example
because none fits the engines, the steps do not finish.
"""

_SETTINGS: Final[dict[str, Any]] = {
    "global_resource_planner": {},  # Keep the plan fixed, and lend no GPUs.
    "policies.planning": {},
    "sim.faults": {},
    "sim.max_sim_s": None,  # The full run's time limit does not apply to this evaluation.
}


class StepSimulator:
    """A `libra.planner.evaluation.Evaluator` that measures plans' step times by short simulations.

    It simulates the experiment's own policies, costs and settings on each plan's GPUs. All plans get the same
    trajectories, resampled from the history, so differences are due to the plan. Faults are disabled, because
    a replica lost under only one plan would decide the comparison.

    Args:
        resolved: The experiment config, including its `sim` section.
        settings: Config overrides, by dotted key.
    """

    def __init__(self, resolved: Resolved, settings: Mapping[str, Any] | None = None) -> None:
        self._resolved = resolved
        self._settings = {**(settings or {}), **_SETTINGS}

    def __call__(self, plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int) -> tuple[float, ...]:
        """Simulate each plan and return its mean step time in seconds, or infinity if it cannot finish.

        The mean excludes the warm-up steps. `sizes` is the trajectory history to resample.
        """
        return tuple([self._step_s(plan, sizes, num_steps) for plan in plans])

    @cached_property
    def _kept_share(self) -> float:
        return kept_share(self._resolved)

    def _step_s(self, plan: Plan, sizes: TrajectorySizes, num_steps: int) -> float:
        ends_s = [0.0]

        def note(step: Step) -> None:
            if type(step.event) is TrainStepFinished:
                ends_s.append(step.now_s)

        self.simulate_plan(plan, sizes, num_steps, note)
        if len(ends_s) <= num_steps:
            return inf
        first = int(FILLING * num_steps)
        return (ends_s[-1] - ends_s[first]) / (num_steps - first)

    def simulate_plan(
        self, plan: Plan, sizes: TrajectorySizes, num_steps: int, record: Callable[[Step], None]
    ) -> None:
        resolved = self._config_for_plan(plan, num_steps)
        experiment = resolved.experiment
        slots = episode_slots(experiment.workload)
        workload = DrawnSource(
            sizes,
            seed=experiment.seed,
            n_samples=experiment.n_samples,
            least=round(_OVERSAMPLING_FACTOR * num_steps * experiment.batch_size / self._kept_share),
            kept_share=self._kept_share,
            has_parts=slots is not None and slots.may_bind(experiment.max_concurrent_rollouts),
        )
        make_driver(resolved, build_world(resolved, workload=workload), record).run()

    def _config_for_plan(self, plan: Plan, num_steps: int) -> Resolved:
        """Return the experiment config with the plan applied and `total_steps` set to `num_steps`."""
        settings = {**self._settings, **plan_settings(plan), **first_steps(self._resolved, num_steps)}
        return self._resolved.vary(settings, "simulated plan", keeps=EVERY_KIND)
