"""Detects when a run's batches give no learning signal, and whether the reason is that the task is solved."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from executor.tasks.episodes import Episode, truncated_fraction
from libra.config.executor.overlong import OverlongConfig
from libra.core import events as ev
from libra.core.actions import Action, DropTrajectory, StartTrainStep, Step
from libra.core.errors import Key, UserError
from libra.core.ids import DropReason
from libra.core.signal_gap import MIN_BATCHES, MIN_GROUPS, SignalGap
from libra.core.views import ClusterView
from libra.record.learning import describe_endings, limits_warning

_WARNED_GROUPS: Final = 100
_WARNED_BATCHES: Final = 3
_SOLVED_FRACTION: Final = 0.9
"""The fraction of the way from a run's lowest reward to its highest at which a task counts as solved. It is
below 1, because a few prompts that are always answered wrongly teach nothing either.
"""


class EmptyBatches:
    """A counter of consecutive train steps without a learning signal.

    A step has no signal if the rewards within every group are equal, or if all its trajectories are masked.

    Args:
        limit: The number of such steps that ends the run, or None to follow the evidence of their groups.

    Attributes:
        reason: Why the last steps had no signal, if they had none.
        error: That reason, once there have been enough such steps to end the run.
        has_equal_rewards: Whether the last step's rewards were equal within every group.
    """

    def __init__(self, limit: int | None, overlong: OverlongConfig) -> None:
        self._limit, self._overlong = limit, overlong
        self.count, self.gap = 0, SignalGap(MIN_GROUPS)
        self.has_equal_rewards = False
        self.reason: UserError | None = None
        self.error: UserError | None = None

    def add(self, episodes: Sequence[Episode], num_groups: int, num_equal: int, *, all_masked: bool) -> None:
        """Count a finished train step, in which `num_equal` of the groups had equal rewards."""
        self.has_equal_rewards = num_equal >= num_groups
        is_empty = self.has_equal_rewards or all_masked
        self.count = self.count + 1 if is_empty else 0
        self.gap.add(num_groups, 0 if is_empty else num_groups - num_equal)
        self.reason = self._explain(episodes) if is_empty else None
        if self.count >= (self._limit or MIN_BATCHES) and (self._limit or self.gap.is_over):
            self.error = self.reason

    def _explain(self, episodes: Sequence[Episode]) -> UserError:
        problem = f"{self.count} train steps in a row had nothing to learn from, in {self.gap.num_groups:,} groups: "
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


class SignalWatch:
    """Warns of a run that has no learning signal, and tells whether the reason is that its task is solved.

    A collapsed model and a broken reward function give equal rewards too. The task is solved if the mean reward since
    the last learning signal is near the run's highest reward.

    Args:
        earlier: The mean reward of each train step before the run was resumed.
        reward_name: What computes the rewards.
    """

    def __init__(
        self, earlier: Iterable[float], groups_per_step: int, reward_name: str, warn: Callable[[str], None]
    ) -> None:
        means = list(earlier)
        self._lowest, self._highest = min(means, default=math.inf), max(means, default=-math.inf)
        self._sum, self._count = 0.0, 0
        self._groups_per_step, self._reward_name, self._warn = groups_per_step, reward_name, warn
        self._num_filtered = self._num_discarded = self._num_complete = 0
        self._warns_at = max(_WARNED_GROUPS, _WARNED_BATCHES * groups_per_step)
        self._has_named = False

    def note_after(self, step: Step, view: ClusterView, empty: EmptyBatches) -> str:
        """Observe a controller step, and return a closing message if the run ends here with its task solved.

        The run ends if the trainer got only groups with equal rewards, or dynamic sampling dropped them all.
        """
        self._count_reward(step.event)
        has_trained, has_filtered = (
            isinstance(step.event, ev.TrainStepFinished),
            any(map(_is_filtered, step.actions)),
        )
        self._count_filtered(step, view, has_filtered)
        if has_trained and not empty.count:
            self._sum, self._count = 0.0, 0
        if not (has_trained or has_filtered):
            return ""
        num_groups, limit = self._num_filtered, "policies.training.max_filtered_groups"
        ends = bool(view.failure and view.trainer.version and has_filtered)
        if has_trained and empty.count:
            num_groups, limit = empty.gap.num_groups, "executor.trainer.grpo.max_empty_batches"
            ends = bool(empty.error) and empty.has_equal_rewards
        if not (view.failure or empty.error):
            self._warn_early(num_groups, empty)
        if not ends or (reward := self._solved_reward()) is None:
            return ""
        return (
            f"the task is solved after {view.trainer.version} steps: the reward is {reward:.3g}, and was equal "
            f"within each of the last {num_groups:,} groups. To train on, raise total_steps and {limit}"
        )

    def _count_filtered(self, step: Step, view: ClusterView, has_filtered: bool) -> None:
        if len(view.complete_groups) > self._num_complete or StartTrainStep in map(type, step.actions):
            self._num_filtered = 0
        elif has_filtered:
            self._num_filtered += view.num_groups_discarded - self._num_discarded
        self._num_discarded, self._num_complete = view.num_groups_discarded, len(view.complete_groups)

    def _warn_early(self, num_groups: int, empty: EmptyBatches) -> None:
        is_constant = self._lowest == self._highest and not self._has_named
        if is_constant and num_groups >= _WARNED_BATCHES * self._groups_per_step:
            self._has_named = True
            self._warn(
                f"warning: {self._reward_name} has given every episode {self._lowest:g}, so nothing has been learned "
                "yet; check it, and the token limit"
            )
        elif num_groups >= self._warns_at:
            self._warns_at = 2 * num_groups
            why = empty.reason or f"dynamic sampling has dropped {num_groups:,} groups in a row"
            self._warn(f"warning: the run will end early if this goes on: {why}")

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
