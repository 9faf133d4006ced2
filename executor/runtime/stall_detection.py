"""Detects a run that keeps dropping trajectories without making progress.

The dataset repeats, so such a run would never end. The user must fix the cause, such as prompts that no
engine accepts. The recovery policy limits the rate of environment failures instead, and
`libra.core.livelock` detects endless skipping or requeuing of prompts.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from executor.runtime.retries import is_batch_timeout
from libra.core import events as ev
from libra.core.actions import DropTrajectory, Step
from libra.core.ids import DropReason

_HANDLED_ELSEWHERE: Final = (DropReason.SKIPPED, DropReason.REQUEUED, DropReason.START_FAILED)
_FAULTS: Final = (DropReason.TOO_MANY_FAILURES, DropReason.PROMPT_TOO_LONG)
_STEP_LIMIT_FACTOR: Final = 4
"""The number of drops allowed between train steps, as a multiple of the limit on consecutive drops. This
second limit is needed because short trajectories may keep finishing while no whole group survives.
"""


class GivingUp:
    """A watchdog that detects when too many trajectories are dropped without progress.

    It keeps two counts: trajectories dropped since one last finished, and trajectories dropped for errors
    since the last train step.

    Args:
        limit: The number of consecutive drops that ends the run.
        engine_error: Returns the engine error of the last failed turn.
    """

    def __init__(self, limit: int, engine_error: Callable[[], str] = str) -> None:
        self._limit, self._engine_error = limit, engine_error
        self._since_finish: Counter[tuple[DropReason, str]] = Counter()
        self._since_step: Counter[tuple[DropReason, str]] = Counter()

    def on_step(self, step: Step) -> str:
        """Count a controller step's drops, and return why the run should be aborted, or ""."""
        if isinstance(step.event, ev.TrajectoryFinished):
            self._since_finish.clear()
        elif isinstance(step.event, ev.TrainStepFinished):
            self._since_step.clear()
        is_late = is_batch_timeout(step.event)
        for action in step.actions:
            # A late group is requeued, and may be late again.
            if isinstance(action, DropTrajectory) and is_late:
                self._since_step[action.drop_reason, action.reason] += 1
            elif isinstance(action, DropTrajectory) and action.drop_reason not in _HANDLED_ELSEWHERE:
                self._since_finish[action.drop_reason, action.reason] += 1
                self._since_step[action.drop_reason, action.reason] += action.drop_reason in _FAULTS
        if self._since_finish.total() >= self._limit:
            return self._explain(self._since_finish, "in a row were dropped and none finished")
        if self._since_step.total() >= _STEP_LIMIT_FACTOR * self._limit:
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
    """Return the error message for a run whose prompts ran out before the first train step.

    Args:
        drops: Dropped trajectories by reason.
    """
    if not drops:
        return (
            "no train step was made: there were no prompts; see workload.environment and workload.max_prompts"
        )
    reason, times = drops.most_common(1)[0]
    return (
        f"no train step was made: {drops.total()} trajectories were dropped, {times} of them for {reason}; "
        "fix that, then the same command starts again"
    )
