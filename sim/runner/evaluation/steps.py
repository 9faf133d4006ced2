"""Estimates a plan's train step time by simulating a few steps, for the planner."""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from math import inf
from statistics import fmean
from typing import Any, Final

from libra.core.events import TrainStepFinished
from libra.core.step import Step
from libra.job.choices import EVERY_KIND
from libra.job.planning import plan_settings
from libra.job.resolved import Resolved
from libra.job.workload import kept_share
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.workloads.environment import episode_slots
from sim.backend.cluster import build_backend
from sim.runner.assembly import both, make_driver
from sim.runner.evaluation.drawn import DrawnSource
from sim.runner.extent import Extent

_OVERSAMPLING_FACTOR: Final = 16
"""The number of trajectories generated for each one that training needs. If too many are dropped, for example
because none fits the engines, the steps do not finish.
"""

_ENDLESS: Final = {"total_steps": 1_000_000}

FIXED_PLAN: Final[dict[str, Any]] = {
    "global_resource_planner": {},  # Keep the plan fixed, and lend no GPUs.
    "policies.planning": {},
    "sim.faults": {},
    "sim.max_sim_s": None,  # The full run's time limit does not apply to this evaluation.
}
"""The settings under which a job shows the speed of one plan."""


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
        self._settings = {**(settings or {}), **FIXED_PLAN}

    def __call__(
        self, plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int, train_scale: float = 1.0
    ) -> tuple[float, ...]:
        """Simulate each plan and return its steady step time in seconds, or infinity if it cannot finish.

        `sizes` is the trajectory history to resample, and `train_scale` a factor on the time of training.
        """
        return tuple([self.simulate_plan(plan, sizes, num_steps, train_scale=train_scale) for plan in plans])

    @cached_property
    def _kept_share(self) -> float:
        return kept_share(self._resolved)

    def simulate_plan(
        self,
        plan: Plan,
        sizes: TrajectorySizes,
        num_steps: int,
        record: Callable[[Step], None] | None = None,
        train_scale: float = 1.0,
    ) -> float:
        """Simulate one plan's first steps, and return its steady step time, or infinity if it stalls.

        Dropping stale groups removes the long ones. So that no plan gains by dropping more, the time is that
        for the tokens of a mean batch, as in the step time model.
        """
        settings = {**self._settings, **plan_settings(plan), **_ENDLESS}
        if train_scale != 1:
            settings["cost.train.time_factor"] = (
                train_scale * self._resolved.experiment.cost.train.time_factor
            )
        resolved = self._resolved.vary(settings, "simulated plan", keeps=EVERY_KIND)
        workload = drawn_source(resolved, sizes, self._kept_share, num_steps)
        world = build_backend(resolved, workload=workload)
        extent = Extent(resolved, world, num_steps=num_steps, has_own_workload=False, level="summary")
        batch_tokens: list[int] = []

        def on_step(step: Step) -> None:
            extent.on_step(step)
            if isinstance(step.event, TrainStepFinished):
                batch_tokens.append(step.event.num_tokens)

        driver = make_driver(extent.job, extent.world, both(on_step, record))
        extent.begin(driver, None)
        driver.run()
        if extent.fit is None:
            return inf
        if resolved.experiment.policies.training.get("on_stale", "wait") == "wait":
            return extent.fit.step_s
        mean_tokens = extent.job.experiment.batch_size * float(sizes.trained_tokens.mean())
        return extent.fit.step_s * mean_tokens / fmean(batch_tokens[extent.fit.start_steps :])


def drawn_source(job: Resolved, sizes: TrajectorySizes, share_kept: float, num_steps: int) -> DrawnSource:
    """Return trajectories that are drawn from a history, and last for `num_steps` of the job's steps.

    Args:
        share_kept: The fraction of groups that dynamic sampling keeps.
    """
    experiment = job.experiment
    slots = episode_slots(experiment.workload)
    return DrawnSource(
        sizes,
        seed=experiment.seed,
        n_samples=experiment.n_samples,
        least=round(_OVERSAMPLING_FACTOR * num_steps * experiment.batch_size / share_kept),
        kept_share=share_kept,
        has_parts=slots is not None and slots.may_bind(experiment.max_concurrent_rollouts),
    )
