"""A run that only gives up: prompts without end would be fetched, refused and dropped for ever.

A dataset is gone through again and again, so such a run never runs dry. What it meets, such as prompts that no engine
takes, is a mistake that a person has to fix. Failed environments are left to the recovery policy's rate,
and skips and requeues to `libra.core._progress`.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from libra.core import events as ev
from libra.core.actions import DropTrajectory
from libra.core.ids import DropReason
from libra.core.step import Step

_JUDGED_ELSEWHERE: Final = (DropReason.SKIPPED, DropReason.REQUEUED, DropReason.START_FAILED)
_FAULTS: Final = (DropReason.TOO_MANY_FAILURES, DropReason.COLLECTION_TIMEOUT, DropReason.PROMPT_TOO_LONG)
_LIMITS_WITHOUT_A_STEP: Final = 4
"""Short trajectories may keep finishing while no group survives."""


class GivingUp:
    """Counts the drops since a trajectory last finished, and those for a fault since the last train step.

    Args:
        limit: The number of drops without a finished trajectory that ends the run.
        engine_error: Returns an engine's error in the last turn that has failed.
    """

    def __init__(self, limit: int, engine_error: Callable[[], str] = str) -> None:
        self._limit, self._engine_error = limit, engine_error
        self._since_finish: Counter[tuple[DropReason, str]] = Counter()
        self._since_step: Counter[tuple[DropReason, str]] = Counter()

    def on_step(self, step: Step) -> str:
        """Why the run should end, empty while it need not."""
        if isinstance(step.event, ev.TrajectoryFinished):
            self._since_finish.clear()
        elif isinstance(step.event, ev.TrainStepFinished):
            self._since_step.clear()
        for action in step.actions:
            if isinstance(action, DropTrajectory) and action.drop_reason not in _JUDGED_ELSEWHERE:
                self._since_finish[action.drop_reason, action.reason] += 1
                self._since_step[action.drop_reason, action.reason] += action.drop_reason in _FAULTS
        if self._since_finish.total() >= self._limit:
            return self._explain(self._since_finish, "in a row were dropped and none finished")
        if self._since_step.total() >= _LIMITS_WITHOUT_A_STEP * self._limit:
            return self._explain(self._since_step, "were dropped without a train step")
        return ""

    def _explain(self, drops: Counter[tuple[DropReason, str]], what: str) -> str:
        (reason, detail), times = drops.most_common(1)[0]
        error = self._engine_error() if reason is DropReason.TOO_MANY_FAILURES else ""
        return (
            f"{drops.total()} trajectories {what}, {times} of them for {reason.value} ({detail})"
            f"{error and f', the last with: {error}'}; fix that, then the same command resumes"
        )


def nothing_trained(drops: Counter[str]) -> str:
    """Of a run whose supply ended before the first train step. drops: trajectories given up, by reason."""
    if not drops:
        return (
            "no train step was made: there were no prompts; see workload.environment and workload.max_prompts"
        )
    reason, times = drops.most_common(1)[0]
    return (
        f"no train step was made: {drops.total()} trajectories were dropped, {times} of them for {reason}; "
        "fix that, then the same command starts again"
    )
