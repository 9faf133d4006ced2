"""Warns when a simulated run with replanning probably missed its best GPU layout."""

from statistics import fmean
from typing import Final, TypeAlias

from libra.core import events as ev
from libra.core.actions import SolvePlan
from libra.core.step import Step

_NOTABLE_LOSS: Final = 0.03
_NOTABLE_ERROR: Final = 0.1
_MIN_STEPS: Final = 30
"""The minimum number of train steps for judging the step time model. Fewer are too noisy."""
_NOTABLE_WAIT: Final = 0.02
"""The trainer is the bottleneck if it waits for less than this fraction of a step."""
_MIN_BUSY_STEPS: Final = 10
_CHECK: Final = "`python -m sim search` compares layouts by simulation"

_Layout: TypeAlias = tuple[tuple[int, ...], tuple[int, ...]]


class PlanDoubts:
    """Monitors the planner's predictions to detect a probably suboptimal GPU layout.

    Each planning result is weighted by the time since the previous one.
    """

    def __init__(self) -> None:
        self._searched_s = 0.0
        self._found: list[tuple[_Layout, float, float]] = []
        """Each plan that a search found, its predicted gain, and the time since the previous search."""
        self._simulated: dict[_Layout, float] = {}
        """The latest simulated gain of the plans that were checked. It limits their predicted gain."""
        self._is_checking = False
        self._expected_s = self._ended_s = 0.0
        self._predicted_s = self._measured_s = 0.0
        self._num_steps = 0
        self._expected_wait = 0.0
        self._steps: list[tuple[float, float]] = []
        """The training time and total time of each step since the layout last changed."""

    def on_step(self, step: Step) -> None:
        """Update the predicted and measured step times from one controller step."""
        match event := step.event:
            case ev.PlanReady() if self._is_checking:
                self._simulated[event.train_layout, event.rollout_tp] = (
                    1 - event.step_s / event.current_step_s
                )
            case ev.PlanReady():
                gain = 1 - event.step_s / event.current_step_s
                self._found.append(
                    ((event.train_layout, event.rollout_tp), gain, step.now_s - self._searched_s)
                )
                self._searched_s, self._expected_s = step.now_s, event.current_step_s
                self._expected_wait = 1 - event.train_s / event.rollout_s if event.rollout_s else 0.0
            case ev.TrainerResized() | ev.ReplicaStopped():  # The prediction was for another layout.
                self._expected_s, self._steps = 0.0, []
            case ev.TrainStepFinished():
                if self._ended_s:  # The first step waits for a whole batch.
                    self._steps.append((event.finished_s - event.started_s, step.now_s - self._ended_s))
                if self._expected_s:
                    self._predicted_s += self._expected_s
                    self._measured_s += step.now_s - self._ended_s
                    self._num_steps += 1
                self._ended_s = step.now_s
            case _:
                return
        for action in step.actions:
            if isinstance(action, SolvePlan):
                self._is_checking = bool(action.checked_layout)

    def warnings(self) -> list[str]:
        """Return warnings that another GPU layout may be faster. Call this after the run ends."""
        found: list[str] = []
        lost_s = sum(
            max(0.0, min(gain, self._simulated.get(plan, gain))) * span_s
            for plan, gain, span_s in self._found
        )
        if lost_s > _NOTABLE_LOSS * self._ended_s:
            found.append(
                f"the plans that the run found would have saved {100 * lost_s / self._ended_s:.0f} % of its "
                f"time (predicted), had they been in force; see its table plans, and start from one. {_CHECK}"
            )
        error = self._predicted_s / self._measured_s - 1 if self._num_steps >= _MIN_STEPS else 0.0
        if abs(error) > _NOTABLE_ERROR:
            direction = "long" if error > 0 else "short"
            found.append(
                f"the step time model predicted steps {100 * abs(error):.0f} % too {direction}, "
                f"so another layout may be faster; {_CHECK}"
            )
        return found or self._undersized_trainer()

    def _undersized_trainer(self) -> list[str]:
        """Warn if the planner expected the trainer to wait for stragglers, but it hardly waited.

        The planner then keeps too many GPUs for rollout.
        """
        if len(self._steps) < _MIN_BUSY_STEPS:
            return []
        train_s, step_s = map(fmean, zip(*self._steps, strict=True))
        wait = 1 - train_s / step_s
        if wait > _NOTABLE_WAIT or not self._expected_wait > wait + _NOTABLE_WAIT:
            return []
        return [
            f"the step time model expects the trainer to wait for rollouts for {100 * self._expected_wait:.0f} % "
            f"of a step, but it hardly waited, so a layout with more training GPUs may be faster; {_CHECK}"
        ]
