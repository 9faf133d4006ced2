"""Rollout statistics that training batches omit: dropped trajectories and the unfiltered reward."""

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from libra.core import events as ev
from libra.core.actions import DropTrajectory
from libra.core.ids import DropReason
from libra.core.step import Step
from libra.record.derived._endings import limits_warning

_FAILURES: Final = (DropReason.ENVIRONMENT_FAILED, DropReason.START_FAILED)


class RolloutTally:
    """Counters of dropped trajectories, episodes cut short by a limit, and rewards before filtering.

    Args:
        warn: Receives warnings. Failed episodes are reported at the 1st, 2nd, 4th occurrence and so on.

    Attributes:
        drops: The trajectories dropped in this attempt, by reason.
    """

    def __init__(self, warn: Callable[[str], None], limit_reward: float = 0.0) -> None:
        self._warn, self._limit_reward = warn, limit_reward
        self._limits: Counter[str] = Counter()
        self._logged_limits: Counter[str] = Counter()
        self._endings: Counter[str] = Counter()
        self._has_warned_of_reward = False
        self._lowest_reward = limit_reward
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
            self._lowest_reward = min(self._lowest_reward, event.reward)
            self._check_limit_reward()
        for action in step.actions:
            if isinstance(action, DropTrajectory) and action.drop_reason is not DropReason.SKIPPED:
                reason = action.drop_reason
                count = self.drops[reason.value] = self.drops[reason.value] + 1
                if reason in _FAILURES and count.bit_count() == 1:
                    self._warn(
                        f"warning: an episode failed and was dropped ({count} so far): {action.reason}"
                    )

    def on_limit(self, limit: str, fault: str) -> None:
        """Count an episode that a limit ended without a reward, and report the first case of each limit.

        Such episodes get `executor.limit_reward`. `fault` describes what happened.
        """
        self._limits[limit] += 1
        if self._limits[limit] == 1:
            self._warn(
                f"note: an episode ended at a limit ({limit}) without a reward, and such episodes get "
                f"executor.limit_reward, {self._limit_reward:g}: {fault}"
            )

    def _check_limit_reward(self) -> None:
        if self._limits and self._lowest_reward < self._limit_reward and not self._has_warned_of_reward:
            self._has_warned_of_reward = True
            self._warn(
                f"warning: executor.limit_reward is {self._limit_reward:g}, but another episode earned "
                f"{self._lowest_reward:g}, so running into a limit can pay; set it to the task's lowest reward"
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
        """Return summary lines on drops, uses of `executor.limit_reward`, and frequently hit limits."""
        lines = [
            f"trajectories {what} in this attempt: "
            + ", ".join(f"{count:,} {reason}" for reason, count in counts.most_common())
            for what, counts in (("dropped", self.drops), ("that got executor.limit_reward", self._limits))
            if counts
        ]
        at_limits = limits_warning(self._endings)
        return [*lines, f"in this attempt, {at_limits}"] if at_limits else lines
