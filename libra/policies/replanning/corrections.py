"""Calibration of the planner's cost model from measurements of the current run.

Each GPU plan's step times are measured, so that a harmful change is undone and not repeated. Each plan keeps its
ratio of measured to predicted step time. The ratio carries over to other trajectory lengths, so a slower plan
becomes a candidate again once the workload shifts in its favour.
"""

from collections import deque
from dataclasses import dataclass, replace
from math import hypot, sqrt
from typing import Final, TypeAlias

import numpy as np

from libra.core import events as ev
from libra.core.views import ClusterView
from libra.cost.training.layout import TrainLayout
from libra.planner.config import PlannerConfig
from libra.planner.history import LEAST_KEPT_SHARE, TrajectorySizes
from libra.planner.problem import Plan, Problem
from libra.planner.step_model import StepModel
from libra.policies.replanning.step_times import Mean, StepTimes

_MIN_STANDARD_ERRORS: Final = 1.5
"""The number of standard errors of the mean trajectory length that a predicted gain must exceed."""

_WINDOWS: Final = (64, 128, 256, 512, 1024)
"""The candidate window sizes, in groups, for measuring the kept fraction."""
_MIN_WINDOW_ERRORS: Final = 2.0
"""The number of standard errors by which a longer window must differ for a shorter one to be preferred."""

_MIN_TRIAL_ERRORS: Final = 2.0
"""The number of standard errors by which two plans' step times must differ to be significant."""

_Split: TypeAlias = tuple[int, tuple[int, ...]]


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


class Filtering:
    """Tracks which complete groups dynamic sampling keeps or drops.

    The training policy handles each event first, so a rejected group is already gone from the view when this
    class sees it complete.
    """

    def __init__(self) -> None:
        self._are_kept: deque[bool] = deque(maxlen=_WINDOWS[-1])
        self._num_discarded = 0

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Record whether dynamic sampling kept the group that this event completed, if any.

        Call this with every event, so that groups dropped for staleness are not counted as filtered.
        """
        is_discarded = view.num_groups_discarded > self._num_discarded
        self._num_discarded = view.num_groups_discarded
        if not isinstance(event, ev.TrajectoryFinished | ev.TrajectoryScored):
            return
        trajectory = view.trajectories.get(event.trajectory_id)
        if trajectory is None and is_discarded:
            self._are_kept.append(False)
        elif trajectory is not None and trajectory.group_id in view.complete_groups:
            self._are_kept.append(True)

    @property
    def kept_share(self) -> float:
        """The fraction of recent groups that dynamic sampling kept, or 0 before the first group.

        To follow drift, it uses the longest recent window whose fraction is within sampling error of every
        shorter window's. The result is at least `LEAST_KEPT_SHARE`.
        """
        if not self._are_kept:
            return 0.0
        verdicts = np.array(self._are_kept)
        low, high, found = 0.0, 1.0, 0.0
        for size in _WINDOWS:
            window = verdicts[-size:]
            share = float(window.mean())
            if not low <= share <= high:
                break
            margin = _MIN_WINDOW_ERRORS * sqrt(share * (1 - share) / len(window)) + 1 / len(window)
            low, high, found = max(low, share - margin), min(high, share + margin), share
        return max(LEAST_KEPT_SHARE, round(found, 2))


@dataclass(slots=True)
class _Trial:
    """The measured performance of one GPU plan.

    Attributes:
        ratio: The measured step time divided by the predicted one.
        error: The relative standard error of `ratio`.
        step_s: The plan's predicted step time for the current workload, multiplied by `ratio`.
    """

    plan: Plan
    ratio: float
    error: float
    step_s: float
    has_lost: bool = False


class Trials:
    """Compares the GPU plans that a run has used by their measured step times.

    Args:
        min_gain_ratio: The fraction of the step time that a plan must save to count as faster.
    """

    def __init__(self, min_gain_ratio: float) -> None:
        self._min_gain_ratio = min_gain_ratio
        self._trials: dict[_Split, _Trial] = {}

    def update(self, model: StepModel, plan: Plan, measured: Mean | None) -> None:
        """Record the current plan's measured step time, and re-estimate all plans for the current lengths.

        Args:
            model: The uncalibrated step model, so that all plans' ratios have the same basis.
        """
        if measured is not None:
            ratio = measured.value_s / model.predict(plan).step_s
            self._trials[_split(plan)] = _Trial(plan, ratio, measured.error_s / measured.value_s, 0.0)
        for trial in self._trials.values():
            trial.step_s = trial.ratio * model.predict(trial.plan).step_s

    def to_return_to(self, plan: Plan) -> Plan | None:
        """Return the fastest earlier plan, or None if none was significantly faster than `plan`.

        If there is such a plan, `plan` is marked for rollback (`has_lost`).
        """
        current = self._trials.get(_split(plan))
        if current is None:
            return None
        faster = [each for each in self._trials.values() if self._significant_gain(current, each)]
        if not faster:
            return None
        current.has_lost = True
        return min(faster, key=lambda each: each.step_s).plan

    def measured_gain(self, before: Plan, after: Plan) -> float | None:
        """Return the fraction of the step time that a plan change saves, or None without a clear measured gain."""
        old, new = self._trials.get(_split(before)), self._trials.get(_split(after))
        return None if old is None or new is None else self._significant_gain(old, new)

    def has_lost(self, plan: Plan) -> bool:
        """Return whether this plan was marked for rollback because an earlier plan was faster."""
        trial = self._trials.get(_split(plan))
        return trial is not None and trial.has_lost

    def _significant_gain(self, old: _Trial, new: _Trial) -> float | None:
        gain = 1 - new.step_s / old.step_s
        return (
            gain
            if gain > max(self._min_gain_ratio, _MIN_TRIAL_ERRORS * hypot(old.error, new.error))
            else None
        )


def _split(plan: Plan) -> _Split:
    return plan.train_gpus, plan.rollout_tp
