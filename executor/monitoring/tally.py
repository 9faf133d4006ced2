"""Rollout statistics that training batches omit: dropped trajectories and the unfiltered reward."""

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from executor.tasks.outcomes import Penalized
from libra.core import events as ev
from libra.core.actions import DropTrajectory
from libra.core.ids import DropReason
from libra.core.step import Step
from libra.record.derived.endings import limits_warning

_FAILURES: Final = (DropReason.ENVIRONMENT_FAILED, DropReason.START_FAILED)


class RolloutTally:
    """Counters of dropped trajectories, episodes cut short by a limit, and rewards before filtering.

    Args:
        warn: Receives warnings. Failed episodes are reported at the 1st, 2nd, 4th occurrence and so on.

    Attributes:
        drops: The trajectories dropped in this attempt, by reason.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._limits: Counter[str] = Counter()
        self._logged_limits: Counter[str] = Counter()
        self._endings: Counter[str] = Counter()
        self._num_faults = 0
        self.drops: Counter[str] = Counter()
        self._logged: Counter[str] = Counter()
        self._reward_sum = 0.0
        self._num_rewards = self._num_too_long = 0

    def on_step(self, step: Step) -> None:
        """Count the finished trajectories, rewards and drops in a controller step."""
        event = step.event
        if isinstance(event, ev.TrajectoryFinished):
            self._endings[event.ending] += 1
        awaits = isinstance(event, ev.TrajectoryFinished) and event.awaits_reward
        if isinstance(event, ev.TrajectoryFinished | ev.TrajectoryScored) and not (event.error or awaits):
            self._reward_sum += event.reward
            self._num_rewards += 1
        for action in step.actions:
            if isinstance(action, DropTrajectory) and action.drop_reason is not DropReason.SKIPPED:
                reason = action.drop_reason
                count = self.drops[reason.value] = self.drops[reason.value] + 1
                if reason in _FAILURES and count.bit_count() == 1:
                    self._warn(
                        f"warning: an episode failed and was dropped ({count} so far): {action.reason}"
                    )

    def on_penalty(self, outcome: Penalized) -> None:
        """Count an episode that the model made fail, and warn unless a limit explains the failure."""
        self._limits[outcome.limit or outcome.ending] += 1
        self._num_faults += not outcome.limit
        if not outcome.limit and self._num_faults.bit_count() == 1:
            self._warn(
                f"warning: an answer made its episode fail, and was scored {outcome.reward:g} "
                f"({self._num_faults} so far): {outcome.message}"
            )

    def on_too_long(self, num_trajectories: int) -> None:
        """Count the trajectories of a prompt that was skipped as too long."""
        self.drops[DropReason.PROMPT_TOO_LONG.value] += num_trajectories
        self._num_too_long += 1
        if self._num_too_long.bit_count() == 1:
            self._warn(
                f"warning: a prompt was skipped as too long for max_model_len ({self._num_too_long} so far)"
            )

    def take(self) -> dict[str, Any]:
        """Return the drops, limit hits and mean reward since the previous call, for `steps.jsonl`."""
        fields = {
            "dropped": dict(self.drops - self._logged),
            "limits": dict(self._limits - self._logged_limits),
            "rollout_reward_mean": self._reward_sum / self._num_rewards if self._num_rewards else None,
        }
        self._logged, self._logged_limits = self.drops.copy(), self._limits.copy()
        self._reward_sum, self._num_rewards = 0.0, 0
        return fields

    def summary(self) -> list[str]:
        """Return summary lines on drops, penalties, and frequently hit limits."""
        lines = [
            f"trajectories {what} in this attempt: "
            + ", ".join(f"{count:,} {reason}" for reason, count in counts.most_common())
            for what, counts in (("dropped", self.drops), ("scored for a limit or a failure", self._limits))
            if counts
        ]
        at_limits = limits_warning(self._endings)
        return [*lines, f"in this attempt, {at_limits}"] if at_limits else lines
