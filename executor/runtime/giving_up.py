"""A run that only gives up: prompts without end would be fetched, refused and dropped for ever.

A dataset is gone through again and again, so such a run never runs dry. What it meets, such as prompts that no engine
takes, is a mistake that a person has to fix. Failed environments are left to the recovery policy's rate,
and skips and requeues to `libra.core._progress`.
"""

from collections import Counter
from typing import Final

from libra.core import events as ev
from libra.core.actions import DropTrajectory
from libra.core.ids import DropReason
from libra.core.step import Step

_JUDGED_ELSEWHERE: Final = (DropReason.SKIPPED, DropReason.REQUEUED, DropReason.START_FAILED)


class GivingUp:
    """limit: trajectories given up in a row, without one that finished, that are borne."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._reasons: Counter[str] = Counter()

    def on_step(self, step: Step) -> str:
        """Why the run should end, empty while it need not."""
        if isinstance(step.event, ev.TrajectoryFinished):
            self._reasons.clear()
        for action in step.actions:
            if isinstance(action, DropTrajectory) and action.drop_reason not in _JUDGED_ELSEWHERE:
                self._reasons[f"{action.drop_reason.value} ({action.reason})"] += 1
        count = self._reasons.total()
        if count < self._limit:
            return ""
        reason, times = self._reasons.most_common(1)[0]
        return (
            f"{count} trajectories in a row were dropped and none finished, {times} of them for {reason}; fix "
            "that, then the same command resumes"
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
