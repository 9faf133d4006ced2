"""Observes how a simulation's steps divide into rollout, its long tail and training."""

from typing import Final

from libra.core import events as ev
from libra.core.actions import SubmitTurn
from libra.core.step import Step
from sim.backend.driver import SimDriver

_TAIL_SHARE: Final = 0.25
"""Rollout counts as being in its long tail while less than this fraction of a batch is in flight."""


class StageWatch:
    """Sums the time that each train step spends in each stage.

    Args:
        is_synchronous: Whether a step's rollout counts only from its first turn, after the weight sync.
    """

    def __init__(self, *, is_synchronous: bool) -> None:
        self._is_synchronous = is_synchronous
        self._is_serving = not is_synchronous
        self._in_flight = 0
        self._now_s = self._tail = 0.0
        self._sums = [0.0, 0.0, 0.0, 0.0]
        self._steps: list[list[float]] = []

    def begin(self, driver: SimDriver) -> None:
        """Do nothing. The batch size, which a scale model changes, is known after the first step."""

    def on_step(self, step: Step) -> None:
        """Add the time since the last event to the stages that were under way."""
        event, sums = step.event, self._sums
        passed_s, self._now_s = step.now_s - self._now_s, step.now_s
        sums[0] += passed_s
        if self._is_serving and self._in_flight:
            sums[1] += passed_s
            sums[2] += passed_s * (self._in_flight < self._tail)
        if type(event) is ev.TrajectoryFinished:
            self._in_flight -= 1
        elif type(event) is ev.TrajectoryStarted:
            self._in_flight += 1
        elif type(event) is ev.GradientsAccumulated or type(event) is ev.TrainStepFinished:
            sums[3] += event.finished_s - event.started_s
            if type(event) is ev.TrainStepFinished:
                self._steps.append(sums)
                self._sums, self._tail = [0.0, 0.0, 0.0, 0.0], _TAIL_SHARE * event.num_trajectories
                self._is_serving = not self._is_synchronous
        if not self._is_serving and any(type(action) is SubmitTurn for action in step.actions):
            self._is_serving = True

    def shares(self) -> list[float]:
        """Return the fractions of the steps after the first that rollout, its tail and training took."""
        total_s, *stages_s = map(sum, zip(*(self._steps[1:] or self._steps), strict=True))
        return [each / total_s for each in stages_s]
