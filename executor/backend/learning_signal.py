"""Detects when a run's batches give no learning signal, and whether the reason is that the task is solved."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from executor.tasks.episodes import Episode, truncated_fraction
from libra.config.executor.overlong import OverlongConfig
from libra.core import events as ev
from libra.core.actions import Action, DropTrajectory, Step
from libra.core.errors import Key, UserError
from libra.core.ids import DropReason
from libra.core.views import ClusterView
from libra.record.learning import describe_endings, limits_warning

_SOLVED_FRACTION: Final = 0.9
"""The fraction of the way from a run's lowest reward to its highest at which a task counts as solved. It is
below 1, because a few prompts that are always answered wrongly teach nothing either.
"""


class EmptyBatches:
    """A counter of consecutive train steps without a learning signal.

    A step has no signal if the rewards within every group are equal, or if all its trajectories are masked.

    Attributes:
        error: Why the run must end, set after `limit` such steps in a row.
        has_equal_rewards: Whether the last step's rewards were equal within every group.
    """

    def __init__(self, limit: int, overlong: OverlongConfig) -> None:
        self._limit, self._overlong = limit, overlong
        self.count = 0
        self.has_equal_rewards = False
        self.error: UserError | None = None

    def add(self, episodes: Sequence[Episode], *, has_equal_rewards: bool, all_masked: bool) -> None:
        """Count a finished train step, resetting the count if the step had a learning signal."""
        self.has_equal_rewards = has_equal_rewards
        self.count = self.count + 1 if has_equal_rewards or all_masked else 0
        if self.count >= self._limit:
            self.error = self._explain(episodes)

    def _explain(self, episodes: Sequence[Episode]) -> UserError:
        problem = f"{self.count} train steps in a row had nothing to learn from: "
        endings = Counter(episode.ending for episode in episodes)
        if not self.has_equal_rewards and endings.keys() & self._overlong.mask_endings:
            return UserError(
                (
                    problem,
                    Key("executor.overlong.mask_endings"),
                    f" left out every trajectory ({describe_endings(endings)}). Raise those limits, or mask less",
                )
            )
        if not self.has_equal_rewards:
            return UserError(
                (
                    problem,
                    Key("executor.overlong.mask"),
                    " left out every trajectory, because all were cut off. Raise ",
                    Key("executor.sampling.max_new_tokens"),
                    ", or switch it off",
                )
            )
        advice = "Use a task of another difficulty, a larger n_samples or a higher temperature"
        cut_off = ""
        if at_limits := limits_warning(endings):
            advice = f"In the last step, {at_limits}"
        elif (truncated := truncated_fraction(episodes)) > 0.5 and not any(
            turn.is_overrun for e in episodes for turn in e.turns
        ):
            cut_off = (
                f". {truncated:.0%} of the turns were cut off: raise executor.sampling.max_new_tokens, or switch "
                "thinking off in executor.chat_template_kwargs"
            )
        return UserError(
            f"{problem}within each group all rewards were equal. {advice} "
            f"(executor.trainer.grpo.max_empty_batches sets this limit){cut_off}"
        )


class SolvedTask:
    """Tells a solved task from a collapsed model or a broken reward function, which all give equal rewards.

    The task is solved if the mean reward since the last learning signal is near the run's highest reward.

    Args:
        earlier: The mean reward of each train step before the run was resumed.
    """

    def __init__(self, earlier: Iterable[float]) -> None:
        means = list(earlier)
        self._lowest, self._highest = min(means, default=math.inf), max(means, default=-math.inf)
        self._sum, self._count = 0.0, 0

    def note_after(self, step: Step, view: ClusterView, empty: EmptyBatches) -> str:
        """Observe a controller step, and return a closing message if the run ends here with its task solved.

        The run ends if the trainer got only groups with equal rewards, or dynamic sampling dropped them all.
        """
        self._count_reward(step.event)
        limit = ""
        if isinstance(step.event, ev.TrainStepFinished):
            if not empty.count:
                self._sum, self._count = 0.0, 0
            elif empty.error and empty.has_equal_rewards:
                limit = "executor.trainer.grpo.max_empty_batches"
        elif view.failure and view.trainer.version and any(map(_is_filtered, step.actions)):
            limit = "policies.training.max_filtered_groups"
        if not limit or (reward := self._solved_reward()) is None:
            return ""
        return (
            f"the task is solved after {view.trainer.version} steps: the reward is {reward:.3g}, and equal within "
            f"every group, so nothing is left to learn. To train on, raise total_steps and {limit}"
        )

    def _count_reward(self, event: ev.Event) -> None:
        if not isinstance(event, ev.TrajectoryFinished | ev.TrajectoryScored) or event.error:
            return
        if not (isinstance(event, ev.TrajectoryFinished) and event.awaits_reward):
            self._lowest, self._highest = min(self._lowest, event.reward), max(self._highest, event.reward)
            self._sum, self._count = self._sum + event.reward, self._count + 1

    def _solved_reward(self) -> float | None:
        """Return the recent mean reward if it is near the highest reward that the run has seen, or None."""
        if not self._count or self._lowest >= self._highest:
            return None
        mean = self._sum / self._count
        return mean if mean - self._lowest >= _SOLVED_FRACTION * (self._highest - self._lowest) else None


def _is_filtered(action: Action) -> bool:
    return isinstance(action, DropTrajectory) and action.drop_reason is DropReason.EQUAL_REWARDS
