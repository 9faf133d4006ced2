"""Corrects the step time model by the train steps that this run has measured.

The correction is two factors, on the predicted training time and on the predicted rollout time.

- Training is measured directly. Its factor is the median ratio of measured to predicted time over the last steps,
  each priced with its own tokens and layout. The median discounts steps that also took a checkpoint.
- Rollout shows only in how long the trainer waits. Its factor is the one with which the model predicts the measured
  step time. While the trainer never waits, that is only an upper bound, and a lower factor found earlier stays.
  A difference that the scatter of the steps could explain counts less, or not at all.

All times come from events, so a replay finds the same factors.
"""

from collections import deque
from dataclasses import replace
from math import sqrt
from statistics import fmean, median_low
from typing import Final

from libra.core import events as ev
from libra.core.ids import ReplicaStatus
from libra.core.views import ClusterView
from libra.cost.training.layout import TrainLayout
from libra.planner._train_length import priced_tokens
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel, modelled_train_s, shared_fraction
from libra.policies.planning._settled_steps import Mean, SettledSteps

_TRAIN_STEPS: Final = 5
_WAIT_STEPS: Final = 16
_TOLERANCE: Final = 1.15
"""A factor changes only by more than this ratio, so that noise does not move loans back and forth."""
_WAITING_SHARE: Final = 0.1
"""Share of a step that the trainer must wait for rollout to count as the limit."""
_MAX_FACTOR: Final = 1e4
_CLEAR: Final = 2.0
"""Standard errors by which the measured wait must differ from the predicted one."""
_LEAST_TRIAL_STEPS: Final = 3
_FEW_STEPS: Final = 8


class StepTimes:
    """Follow a run's steps. `problem` is the planning problem with the factors found so far."""

    def __init__(self, problem: Problem, layout: TrainLayout) -> None:
        self.problem = self._uncorrected = problem
        self._layout = layout
        self._plan: Plan | None = None
        self._ratios: deque[float] = deque(maxlen=_TRAIN_STEPS)
        self._is_warm = False
        self._waits_s: deque[float] = deque(maxlen=_WAIT_STEPS)  # under `_plan`
        self._settled = SettledSteps(problem)
        self._scale_before = 1.0  # the factor on rollout when `_plan` began
        self._ended_s = self._busy_s = self._streamed_s = self._publish_s = 0.0

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Take in what the trainer has spent its time on."""
        if isinstance(event, ev.GradientsAccumulated):
            self._streamed_s += event.finished_s - event.started_s
        elif isinstance(event, ev.WeightsPublished):
            self._publish_s = event.finished_s - event.started_s
            self._busy_s += self._publish_s
        elif isinstance(event, ev.TrainerResized):
            self._busy_s += event.finished_s - event.started_s
        elif isinstance(event, ev.TrainStepFinished):
            self._on_step(event, view)

    def _on_step(self, event: ev.TrainStepFinished, view: ClusterView) -> None:
        compute_s = event.finished_s - event.started_s + self._streamed_s
        step_s = event.finished_s - self._ended_s
        wait_s = max(0.0, step_s - compute_s - self._busy_s)
        self._ended_s, self._busy_s, self._streamed_s = event.finished_s, 0.0, 0.0
        serving = sorted(
            (r.tp for r in view.replicas.values() if r.status is ReplicaStatus.READY), reverse=True
        )
        if not (serving and view.trainer.layout and event.num_tokens):
            return
        before, plan = self._plan, Plan(self._layout.with_numbers(view.trainer.layout), tuple(serving))
        self._plan, problem = plan, self._uncorrected
        # The first wait fills the pipeline. It is a whole step's only where rollout and training take turns.
        if plan == before or (before is None and problem.cycle.num_steps == 1):
            self._waits_s.append(wait_s)
            self._settled.add(step_s, wait_s, event.num_tokens)
        else:
            self._waits_s.clear()
            self._settled.begin_plan()
            self._scale_before = self.problem.rollout_scale
        mean_tokens = event.num_tokens / max(1, event.num_trajectories)
        predicted_s = modelled_train_s(problem, plan.train, event.num_tokens, mean_tokens)
        ratio = (compute_s + self._publish_s / problem.sync_interval) / predicted_s
        if (
            before is None
        ):  # The first step also compiles kernels, so it can only show that training is faster.
            self._ratios.append(min(1.0, ratio))
        elif plan.train == before.train:
            if not self._is_warm:
                self._ratios.clear()
            self._is_warm = True
            self._ratios.append(ratio)

    def measured_step(self, plan: Plan, sizes: TrajectorySizes) -> Mean | None:
        """Return the step of this plan, if it is the one that runs and has made enough steps."""
        serves = self._plan is not None and (self._plan.train, self._plan.rollout_tp) == (
            plan.train,
            plan.rollout_tp,
        )
        return self._settled.step(sizes) if serves and len(self._settled) >= _LEAST_TRIAL_STEPS else None

    def corrected(self, sizes: TrajectorySizes, kept_share: float = 1.0) -> Problem:
        """Update the factors for trajectories of these sizes, and return `problem`. Raises UserError."""
        problem = replace(self.problem, kept_share=kept_share)
        if self._ratios and self._plan is not None:
            # The ratios are to steps of equal lengths that share no prompts.
            found = median_low(self._ratios) / shared_fraction(problem, self._plan.train, sizes)
            found /= _ragged_factor(problem, self._plan.train, sizes)
            problem = replace(problem, train_scale=_settled(problem.train_scale, found))
        if self._plan is not None and self._knows_waits():
            model = StepModel(replace(problem, rollout_scale=1.0), sizes)
            rollout = model.rollout(model.counts(self._plan.rollout_tp)[None])
            self._settled.forget_unlike(
                float(model.rollout_side_s(rollout, 0.0)[0] / sizes.context_tokens.mean())
            )
            if self._knows_waits():
                found = self._rollout_scale(model, self._plan, self._wait_s(model, self._plan, sizes))
                problem = replace(problem, rollout_scale=_settled(problem.rollout_scale, found))
        self.problem = problem
        return problem

    def _knows_waits(self) -> bool:
        """Return whether the waits of a whole cycle are known."""
        known = self._settled if self.problem.counts_all_work else self._waits_s
        return len(known) >= min(self.problem.cycle.num_steps, _WAIT_STEPS // 2)

    def _wait_s(self, model: StepModel, plan: Plan, sizes: TrajectorySizes) -> float:
        """Return the trainer's mean wait, drawn towards the expected one as far as scatter could explain it."""
        if not model.problem.counts_all_work:  # Old records took every mean at its face value.
            return fmean(self._waits_s)
        train_s, measured = model.train_s(plan.train), self._settled.wait(sizes)
        rollout = model.rollout(model.counts(plan.rollout_tp)[None])

        def expected_with(scale: float) -> float:
            return float(model.rollout_side_s(scale * rollout, train_s)[0]) - train_s

        # A trainer that hides rollout has nothing to say against the factor that was found last.
        is_hidden = expected_with(self.problem.rollout_scale) <= 0
        expected_s = expected_with(self.problem.rollout_scale if is_hidden else self._scale_before)
        surprise_s, scatter_s = measured.value_s - max(0.0, expected_s), _CLEAR * measured.error_s
        if abs(surprise_s) <= scatter_s:
            return expected_s
        wait_s = measured.value_s - scatter_s**2 / surprise_s
        if surprise_s > 0 or model.problem.cycle.num_steps == 1:
            return wait_s
        # Short waits come from rare stragglers, which a few steps may well lack.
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
        # Without staleness the trainer waits for all of rollout, however short that is.
        is_limit = wait_s >= _WAITING_SHARE * (train_s + wait_s) or model.problem.cycle.num_steps == 1
        if model.problem.counts_all_work:  # The wait has allowed for what the steps cannot show.
            return high
        return high if is_limit else min(high, self.problem.rollout_scale)


def _settled(known: float, found: float) -> float:
    found = min(max(found, 1 / _MAX_FACTOR), _MAX_FACTOR)
    return known if 1 / _TOLERANCE <= found / known <= _TOLERANCE else float(f"{found:.3g}")


def _ragged_factor(problem: Problem, layout: TrainLayout, sizes: TrajectorySizes) -> float:
    """Return the time of a train step on these lengths, over that on equal ones."""
    mean = float(sizes.context_tokens.mean())
    ragged_s = modelled_train_s(problem, layout, problem.batch_size * mean, priced_tokens(problem, sizes))
    return ragged_s / modelled_train_s(problem, layout, problem.batch_size * mean, mean)
