"""Warns when a simulated run that replans has probably not had its best layout."""

from typing import Final

from libra.core import events as ev
from libra.core.step import Step

_NOTABLE_LOSS: Final = 0.03
_NOTABLE_ERROR: Final = 0.1
_LEAST_STEPS: Final = 30
"""Fewer steps scatter too much to judge the model by."""
_CHECK: Final = "`python -m sim search` compares layouts by simulation"


class PlanDoubts:
    """Follows the planner's searches. Each one stands for the time since the last."""

    def __init__(self) -> None:
        self._searched_s = self._lost_s = 0.0
        self._expected_s = self._ended_s = 0.0
        self._predicted_s = self._measured_s = 0.0
        self._num_steps = 0

    def on_step(self, step: Step) -> None:
        """Take in what the controller has just handled."""
        match event := step.event:
            case ev.PlanReady():
                gain = max(0.0, 1 - event.step_s / event.current_step_s)
                self._lost_s += gain * (step.now_s - self._searched_s)
                self._searched_s, self._expected_s = step.now_s, event.current_step_s
            case ev.TrainerResized() | ev.ReplicaStopped():  # The prediction was for another layout.
                self._expected_s = 0.0
            case ev.TrainStepFinished():
                if self._expected_s:
                    self._predicted_s += self._expected_s
                    self._measured_s += step.now_s - self._ended_s
                    self._num_steps += 1
                self._ended_s = step.now_s
            case _:
                pass

    def warnings(self) -> list[str]:
        """Return the doubts, once the run has ended."""
        found: list[str] = []
        if self._lost_s > _NOTABLE_LOSS * self._ended_s:
            found.append(
                f"the plans that the run found would have saved {100 * self._lost_s / self._ended_s:.0f} % of its "
                f"time (predicted), had they been in force; see its table plans, and start from one. {_CHECK}"
            )
        error = self._predicted_s / self._measured_s - 1 if self._num_steps >= _LEAST_STEPS else 0.0
        if abs(error) > _NOTABLE_ERROR:
            direction = "long" if error > 0 else "short"
            found.append(
                f"the step time model predicted steps {100 * abs(error):.0f} % too {direction}, "
                f"so another layout may be faster; {_CHECK}"
            )
        return found
