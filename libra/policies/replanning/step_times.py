"""Calibration of the planner's step time model against the run's measured train steps.

The calibration is three scale factors, on the predicted times of training, weight broadcasts and rollout.

- Training is measured directly. Its factor is the ratio of measured to predicted time over recent steps,
  each modelled with its own tokens and layout (`train_ratios`).
- A broadcast blocks the trainer while the engines load the weights, so their loads give its factor.
- Rollout is visible only in how long the trainer waits. Its factor is the value that makes the model predict
  the measured step time. If the trainer never waits, that is only an upper bound, so a lower earlier factor
  is kept. A difference that step-to-step noise could explain is discounted or ignored.

All times come from events, so a replay finds the same factors.
"""

from collections import deque
from dataclasses import replace
from math import sqrt
from statistics import median_low
from typing import Final

from libra.core import events as ev
from libra.core.ids import ReplicaStatus
from libra.core.views import ClusterView
from libra.cost.training.layout import TrainLayout
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel, broadcast_s, modelled_train_s, unscaled_train_s
from libra.planner.train_length import priced_tokens
from libra.policies.replanning.settled_steps import Mean, SettledSteps
from libra.policies.replanning.train_ratios import TrainRatios

_BROADCASTS: Final = 5
_WAIT_STEPS: Final = 16
_TOLERANCE: Final = 1.15
"""The ratio by which a scale factor must change to be updated, so that noise does not start and recall GPU loans."""
_FINE_TOLERANCE: Final = 1.03
"""The same for a training factor that rests on many steps."""
_WAITING_SHARE: Final = 0.1
"""The fraction of a step that the trainer must spend waiting for rollout to count as the bottleneck."""
_MAX_FACTOR: Final = 1e4
_MIN_STANDARD_ERRORS: Final = 2.0
"""The number of standard errors by which the trainer's measured wait must differ from the prediction."""
_MIN_TRIAL_STEPS: Final = 3
_FEW_STEPS: Final = 8


class StepTimes:
    """Fits scale factors for the predicted training and rollout times to the measured train steps.

    Attributes:
        problem: The planning problem with the latest factors.
        train_error: The relative standard error of the training factor.
    """

    def __init__(self, problem: Problem, layout: TrainLayout) -> None:
        self.problem = self._uncorrected = problem
        self._layout = layout
        self._plan: Plan | None = None
        self._ratios = TrainRatios()
        self.train_error = 0.0
        self._broadcast_ratios: deque[float] = deque(maxlen=_BROADCASTS)
        self._load_s = 0.0  # The longest weight load since the last train step.
        self._is_warm = False
        self._settled = SettledSteps(problem)
        self._scale_before = 1.0  # The rollout factor when `_plan` took effect.
        self._ended_s = self._busy_s = self._streamed_s = self._publish_s = 0.0

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Record the time that the trainer spends on training, weight publication and resizing."""
        if isinstance(event, ev.GradientsAccumulated):
            self._streamed_s += event.finished_s - event.started_s
        elif isinstance(event, ev.WeightsPublished):
            self._publish_s = event.finished_s - event.started_s
            self._busy_s += self._publish_s
        elif isinstance(event, ev.WeightsLoaded):
            self._load_s = max(self._load_s, event.finished_s - event.started_s)
        elif isinstance(event, ev.TrainerResized):
            self._busy_s += event.finished_s - event.started_s
        elif isinstance(event, ev.TrainStepFinished):
            self._on_step(event, view)

    def _on_step(self, event: ev.TrainStepFinished, view: ClusterView) -> None:
        compute_s = event.finished_s - event.started_s + self._streamed_s
        step_s = event.finished_s - self._ended_s
        wait_s = max(0.0, step_s - compute_s - self._busy_s)
        self._ended_s, self._busy_s, self._streamed_s = event.finished_s, 0.0, 0.0
        load_s, self._load_s = self._load_s, 0.0
        serving = sorted(
            (r.tp for r in view.replicas.values() if r.status is ReplicaStatus.READY), reverse=True
        )
        if not (serving and view.trainer.layout and event.num_tokens):
            return
        before, plan = self._plan, Plan(self._layout.with_numbers(view.trainer.layout), tuple(serving))
        self._plan, problem = plan, self._uncorrected
        blocked_s = broadcast_s(problem, plan.train)
        if blocked_s and load_s:
            self._broadcast_ratios.append(load_s / problem.sync_interval / blocked_s)
            wait_s = max(0.0, wait_s - load_s)
        # The first wait fills the pipeline, so it is representative only if rollout and training alternate.
        if plan == before or (before is None and problem.cycle.num_steps == 1):
            self._settled.add(step_s, wait_s, event.num_tokens)
        else:
            self._settled.begin_plan()
            self._scale_before = self.problem.rollout_scale
        mean_tokens = event.num_tokens / max(1, event.num_trajectories)
        predicted_s = modelled_train_s(problem, plan.train, event.num_tokens, mean_tokens) - blocked_s
        ratio = (compute_s + self._publish_s / problem.sync_interval) / predicted_s
        if (
            before is None
        ):  # The first step also compiles kernels, so it can only show that training is faster.
            self._ratios.add(min(1.0, ratio))
        elif plan.train == before.train:
            if not self._is_warm:
                self._ratios = TrainRatios()
            self._is_warm = True
            self._ratios.add(ratio)

    def measured_step(self, plan: Plan, sizes: TrajectorySizes) -> Mean | None:
        """Return the plan's measured mean step time, or None if it is not running or has too few steps."""
        serves = self._plan is not None and (self._plan.train, self._plan.rollout_tp) == (
            plan.train,
            plan.rollout_tp,
        )
        return self._settled.step(sizes) if serves and len(self._settled) >= _MIN_TRIAL_STEPS else None

    def corrected(self, sizes: TrajectorySizes, kept_share: float = 1.0) -> Problem:
        """Refit the factors that scale predicted training and rollout times, and return the updated problem.

        Args:
            kept_share: The fraction of groups that dynamic sampling keeps.

        Raises:
            UserError: If the step time cannot be predicted.
        """
        problem = replace(self.problem, kept_share=kept_share)
        if self._broadcast_ratios:
            found = median_low(self._broadcast_ratios)
            problem = replace(problem, broadcast_scale=_settled(problem.broadcast_scale, found))
        if self._ratios and self._plan is not None:
            ratio, self.train_error, is_steady = self._ratios.estimate()
            found = ratio / _batch_factor(problem, self._plan.train, sizes)
            tolerance = _FINE_TOLERANCE if is_steady else _TOLERANCE
            problem = replace(problem, train_scale=_settled(problem.train_scale, found, tolerance))
        if self._plan is not None and self._has_enough_waits():
            model = StepModel(replace(problem, rollout_scale=1.0), sizes)
            rollout = model.rollout(model.counts(self._plan.rollout_tp)[None])
            self._settled.forget_unlike(
                float(model.rollout_side_s(rollout, 0.0)[0] / sizes.trained_tokens.mean())
            )
            if self._has_enough_waits():
                found = self._rollout_scale(model, self._plan, self._wait_s(model, self._plan, sizes))
                problem = replace(problem, rollout_scale=_settled(problem.rollout_scale, found))
        self.problem = problem
        return problem

    def _has_enough_waits(self) -> bool:
        """Return whether the trainer's wait for data was measured on enough steps to calibrate rollout time.

        Enough is about the allowed staleness plus one step, and at most `_WAIT_STEPS // 2`.
        """
        return len(self._settled) >= min(self.problem.cycle.num_steps, _WAIT_STEPS // 2)

    def _wait_s(self, model: StepModel, plan: Plan, sizes: TrajectorySizes) -> float:
        """Return the trainer's mean wait for a batch, as measured.

        A deviation from the predicted wait is discounted as far as noise could explain it.
        """
        train_s, measured = model.train_s(plan.train), self._settled.wait(sizes)
        rollout = model.rollout(model.counts(plan.rollout_tp)[None])

        def expected_with(scale: float) -> float:
            return float(model.rollout_side_s(scale * rollout, train_s)[0]) - train_s

        # If training hides rollout completely, the waits cannot contradict the latest factor.
        is_hidden = expected_with(self.problem.rollout_scale) <= 0
        expected_s = expected_with(self.problem.rollout_scale if is_hidden else self._scale_before)
        surprise_s, scatter_s = (
            measured.value_s - max(0.0, expected_s),
            _MIN_STANDARD_ERRORS * measured.error_s,
        )
        if abs(surprise_s) <= scatter_s:
            return expected_s
        wait_s = measured.value_s - scatter_s**2 / surprise_s
        if surprise_s > 0 or model.problem.cycle.num_steps == 1:
            return wait_s
        # Short waits come from rare stragglers, which a small sample of steps may miss.
        unseen_s = _WAITING_SHARE * train_s * min(1.0, _FEW_STEPS / len(self._settled))
        return max(wait_s, min(expected_s, unseen_s))

    def _rollout_scale(self, model: StepModel, plan: Plan, wait_s: float) -> float:
        train_s = model.train_s(plan.train)
        rollout = model.rollout(model.counts(plan.rollout_tp)[None])
        low, high = 1 / _MAX_FACTOR, _MAX_FACTOR
        while high > 1.001 * low:
            middle = sqrt(low * high)
            if model.rollout_side_s(middle * rollout, train_s)[0] < train_s + wait_s:
                low = middle
            else:
                high = middle
        return high


def _settled(known: float, found: float, tolerance: float = _TOLERANCE) -> float:
    found = min(max(found, 1 / _MAX_FACTOR), _MAX_FACTOR)
    return known if 1 / tolerance <= found / known <= tolerance else float(f"{found:.3g}")


def _batch_factor(problem: Problem, layout: TrainLayout, sizes: TrajectorySizes) -> float:
    """Return the ratio of a train step's time on these lengths to its time on equal ones without shared prompts.

    The measured ratios are based on the latter.
    """
    mean = float(sizes.trained_tokens.mean())
    equal_s = modelled_train_s(problem, layout, problem.batch_size * mean, mean) - broadcast_s(
        problem, layout
    )
    return unscaled_train_s(problem, layout, sizes, priced_tokens(problem, sizes)) / equal_s
