"""Calibration of the planner's cost model from measurements of the current run."""

from dataclasses import replace
from math import sqrt
from typing import Final

from libra.core import events as ev
from libra.core.views import ClusterView
from libra.cost.training.layout import TrainLayout
from libra.planner.config import PlannerConfig
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel
from libra.policies.replanning.filtering import Filtering
from libra.policies.replanning.step_times import StepTimes
from libra.policies.replanning.trials import Trials

_MIN_STANDARD_ERRORS: Final = 1.5
"""The number of standard errors of the mean trajectory length that a predicted gain must exceed."""


class Corrections:
    """Calibrates the GPU planner's inputs (`Problem`) with measurements from the current run.

    It measures step times, and the fraction of groups that dynamic sampling keeps.

    Attributes:
        trials: The measured results of the plans that have run. Empty unless `undo_losing_changes` is set.
    """

    def __init__(self, config: PlannerConfig, problem: Problem, layout: TrainLayout) -> None:
        corrects = config.correct_by_measured_steps
        if corrects is None:
            corrects = layout.implementation == "libra"
        self._problem = problem
        self._step_times = StepTimes(problem, layout) if corrects else None
        self._filtering = Filtering() if problem.filters_groups else None
        self._undoes = config.undo_losing_changes
        self.trials = Trials(config.min_gain_ratio)

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Record step times and dynamic sampling's decisions. Call this with every event."""
        if self._step_times is not None:
            self._step_times.on_event(event, view)
        if self._filtering is not None:
            self._filtering.on_event(event, view)

    @property
    def kept_share(self) -> float:
        """The fraction of recent groups that dynamic sampling kept, or 0 if it has not been measured."""
        return 0.0 if self._filtering is None else self._filtering.kept_share

    @property
    def known(self) -> Problem:
        """The GPU planner's inputs, as last calibrated with measured step times."""
        return self._problem if self._step_times is None else self._step_times.problem

    @property
    def train_error(self) -> float:
        """The relative standard error of the calibration of training times, or 0 if there is none."""
        return 0.0 if self._step_times is None else self._step_times.train_error

    def corrected(self, sizes: TrajectorySizes) -> Problem:
        """Return the GPU planner's inputs, calibrated with the run's measurements for trajectory lengths `sizes`.

        Raises:
            UserError: If the step time cannot be predicted.
        """
        kept_share = self.kept_share or 1.0
        if self._step_times is None:
            return replace(self._problem, kept_share=kept_share)
        return self._step_times.corrected(sizes, kept_share)

    def chance_gain(self, sizes: TrajectorySizes) -> float:
        """Return the fraction of step time that a GPU plan could appear to save through sampling noise alone.

        `sizes` is only a sample of trajectory lengths. An error in its mean misjudges training time relative
        to rollout time, which often depends on the longest trajectory instead.
        """
        size = self._problem.group_size
        num_groups = len(sizes) // size
        if num_groups < 2:
            return 0.0
        tokens = sizes.trained_tokens[: num_groups * size].reshape(num_groups, size).mean(axis=1)
        return _MIN_STANDARD_ERRORS * float(tokens.std() / tokens.mean()) / sqrt(num_groups)

    def faster_earlier_plan(self, plan: Plan, sizes: TrajectorySizes) -> Plan | None:
        """Record the current GPU plan's step time, and return an earlier plan that was faster, or None.

        Raises:
            UserError: If the step time cannot be predicted.
        """
        if self._step_times is None or not self._undoes:
            return None
        model = StepModel(replace(self._problem, kept_share=self.kept_share or 1.0), sizes)
        self.trials.update(model, plan, self._step_times.measured_step(plan, sizes))
        return self.trials.to_return_to(plan)
