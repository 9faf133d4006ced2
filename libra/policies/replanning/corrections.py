"""Calibrates the planner's cost model on the current run, and decides whether a change of GPU plan pays off.

Each GPU plan's step times are measured, so that a harmful change is undone and not repeated. Each plan keeps its
ratio of measured to predicted step time. The ratio carries over to other trajectory lengths, so a slower plan
becomes a candidate again once the workload shifts in its favour.

A simulation is requested if the step time model cannot tell whether a change pays. A change pays if

    (gain per step - error of the prediction) * steps that the plan lasts  >  stall to switch + stall to switch back

The gain is predicted for the trajectory lengths that are forecast for halfway through those steps.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import hypot, sqrt
from typing import Final, TypeAlias

import numpy as np

from libra.core import events as ev
from libra.core.actions import DeclinePlan, SolvePlan
from libra.core.views import ClusterView
from libra.cost.training.layout import TrainLayout
from libra.planner.config import PlannerConfig
from libra.planner.history import LEAST_KEPT_SHARE, TrajectorySizes
from libra.planner.problem import Plan, Problem
from libra.planner.step_model import StepModel
from libra.planner.transition import Transition
from libra.policies.replanning.lending import Drains
from libra.policies.replanning.length_history import LengthHistory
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

_MODEL_ERROR: Final = 0.12
"""The fraction of a step by which the step time model may misjudge a gain. It is about the model's worst
error over the splits of one cluster (docs/studies/replanning.md).
"""
_SIMULATION_ERROR: Final = 0.02
"""The same for a simulation of both plans on equal trajectories."""
_MOSTLY_KNOWN: Final = 0.75
_LENGTH_CHANGE_FACTOR: Final = 1.5
"""The factor by which trajectory lengths must change before a clearly better plan may lose its advantage."""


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
        """Return whether this GPU plan was marked for rollback because an earlier plan was faster."""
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


@dataclass(frozen=True, slots=True)
class Offer:
    """A new split of GPUs between training and rollout that the planner proposes, with its gain and cost.

    Attributes:
        running: The plan in effect, in which lent replicas belong to the trainer.
        gain_s: The seconds per step that the proposed plan is predicted to save.
        stall_s: The time that the change costs the run.
        changed_at: The train step of the last change.
    """

    event: ev.PlanReady
    plan: Plan
    running: Plan
    gain_s: float
    stall_s: float
    changed_at: int


def stall_s(change: Transition, leaving: Drains) -> float:
    """Return the seconds that a change of GPU plan costs the run, including prefilling moved contexts again."""
    prefill_gpu_s = sum(
        waits.prefill_gpu_s for replica, waits in leaving.items() if replica in change.touched
    )
    return change.stall_s + prefill_gpu_s / change.after.plan.rollout_gpus


class Payoff:
    """Weighs the step time that each proposed GPU plan saves against the cost of switching to it.

    Args:
        request: Builds a plan search request, for the trajectory lengths forecast a given number of steps ahead.
    """

    def __init__(
        self,
        config: PlannerConfig,
        total_steps: int,
        history: LengthHistory,
        corrections: Corrections,
        request: Callable[[ClusterView, float], SolvePlan],
    ) -> None:
        self._config, self._total_steps = config, total_steps
        self._history, self._corrections, self._request = history, corrections, request
        self._checked_at: int | None = None  # The step of the last request to simulate.
        self._until_step = 0  # The end of the steps for which the pending simulation predicts.

    def objection_if_measured(self, offer: Offer, view: ClusterView) -> tuple[DeclinePlan, ...]:
        """Return the action that declines a return to a GPU plan measured as faster, or () if returning pays off."""
        steps = self._steps_to_gain(offer, view, is_plain=True)
        return _unless_repaid(offer.gain_s, steps, self._cost_s(offer.stall_s), "measured")

    def objection_if_simulated(
        self, offer: Offer, view: ClusterView, *, is_check: bool
    ) -> tuple[DeclinePlan, ...]:
        """Return the action that declines a GPU plan whose gain was simulated, or () if switching pays off.

        Args:
            is_check: Whether the simulation was requested because the analytic prediction was too close to call.
        """
        steps = self._until_step - view.trainer.version if is_check else self._steps_to_gain(offer, view)
        if steps < 1:
            return (DeclinePlan("its simulation came after the steps that it predicts"),)
        gain_s = offer.gain_s - _SIMULATION_ERROR * offer.event.current_step_s
        return _unless_repaid(gain_s, steps, self._cost_s(2 * offer.stall_s), "simulated, less its error")

    def objection_if_modelled(self, offer: Offer, view: ClusterView) -> tuple[DeclinePlan | SolvePlan, ...]:
        """Return the actions that decline a GPU plan whose gain was predicted analytically, or () if it pays off.

        If the outcome is within the prediction's error, the actions include a request to simulate both plans.

        Raises:
            UserError: If the step time cannot be predicted.
        """
        steps, cost_s = self._steps_to_gain(offer, view), self._cost_s(2 * offer.stall_s)
        halfway = max(steps, self._config.plan_interval) / 2
        gain_s, train_error = self._gain_s(offer, view, halfway), self._corrections.train_error
        error_s = (_MODEL_ERROR + train_error) * offer.event.current_step_s
        if (min(gain_s, offer.gain_s) - error_s) * steps > cost_s:
            return ()
        if (gain_s + error_s) * steps <= cost_s:
            return _unless_repaid(gain_s, steps, cost_s, "predicted")
        step = view.trainer.version
        doubt = "whether it pays is within the error of the step time model"
        if self._checked_at is not None and step - self._checked_at < self._config.plan_interval:
            return (DeclinePlan(f"{doubt}, and a plan was already simulated at step {self._checked_at}"),)
        self._checked_at, self._until_step = step, step + steps
        asked = self._request(view, halfway)
        # The measured speed of training is uncertain, so err on the side that favours the running plan.
        against = 1 if offer.plan.train_gpus < offer.running.train_gpus else -1
        check = replace(
            asked,
            train_scale=asked.train_scale * (1 + train_error) ** against,
            wanted_train_gpus=offer.plan.train_gpus,
            wanted_rollout_tp=offer.plan.rollout_tp,
            checked_layout=offer.event.train_layout,
        )
        return DeclinePlan(f"{doubt}, so it is simulated first"), check

    def _gain_s(self, offer: Offer, view: ClusterView, ahead_steps: float) -> float:
        """Return the seconds per step that a proposed GPU plan saves, at the lengths forecast `ahead_steps` ahead."""
        now, later = (
            StepModel(self._corrections.known, self._history.sizes(view, each))
            for each in (None, ahead_steps)
        )
        now_s, later_s = (
            each.predict(offer.running).step_s - each.predict(offer.plan).step_s for each in (now, later)
        )
        return offer.gain_s + later_s - now_s

    def _cost_s(self, estimate_s: float) -> float:
        given_s = self._config.reconfiguration_cost_s
        return estimate_s if given_s is None else given_s

    def _steps_to_gain(self, offer: Offer, view: ClusterView, *, is_plain: bool = False) -> int:
        """Return for how many train steps a proposed GPU plan is assumed to stay in effect, to repay its cost."""
        lasted = max(self._config.plan_interval, view.trainer.version - offer.changed_at)
        lasts, plain = float(lasted), self._config.plain_gain_ratio
        if plain is not None and self._knows_most_lengths(view):
            plain_s = plain * offer.event.current_step_s
            if is_plain or offer.gain_s >= plain_s:
                lasts = max(lasts, self._history.steps_to_change_by(_LENGTH_CHANGE_FACTOR))
            if lasts < 2 * lasted and self._gain_s(offer, view, lasted) >= plain_s:
                lasts = 2 * lasted
        return int(min(lasts, self._total_steps - view.trainer.version))

    def _knows_most_lengths(self, view: ClusterView) -> bool:
        """Return whether most of the run's first batches have finished, so that long trajectories have been seen.

        At that point the trainer is waiting for stragglers, so restarting it for a new plan costs least.
        """
        num_trained = view.trainer.version - view.first_version
        return (
            self._history.is_settled or num_trained >= _MOSTLY_KNOWN * self._corrections.known.cycle.num_steps
        )


def _unless_repaid(gain_s: float, steps: int, cost_s: float, source: str) -> tuple[DeclinePlan, ...]:
    if gain_s * steps > cost_s:
        return ()
    return (
        DeclinePlan(f"it gains {gain_s * steps:.1f} s in {steps} steps, and costs {cost_s:.1f} s ({source})"),
    )
