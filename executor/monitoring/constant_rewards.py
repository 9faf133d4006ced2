"""Detects reward functions that score all completions of a prompt equally, giving no learning signal."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from executor.tasks.episodes import Episode
from executor.tasks.rewards.weighted_rewards import WeightedRewards

_ENOUGH_GROUPS: Final = 16


class ConstantRewards:
    """A detector of reward functions that never vary within a group. Each is reported at most once."""

    def __init__(self, rewards: WeightedRewards | None) -> None:
        self._watched = rewards.weighted if rewards else []
        self._is_single = bool(rewards and rewards.is_single)
        self._num_groups: Counter[str] = Counter()

    def warnings(self, episodes: Sequence[Episode], *, is_last: bool) -> list[str]:
        """Process a train step's episodes, and return a warning for each reward that never varies in a group.

        Args:
            is_last: Whether this is the last step. If so, warn without waiting for more groups.
        """
        lines: list[str] = []
        for label in list(self._watched):
            groups: dict[int, list[float]] = {}
            for each in episodes:
                if (score := each.reward if self._is_single else each.scores.parts.get(label)) is not None:
                    groups.setdefault(each.group_id, []).append(score)
            self._num_groups[label] += sum(len(scores) > 1 for scores in groups.values())
            if any(len(set(scores)) > 1 for scores in groups.values()):
                self._watched.remove(label)
            elif self._num_groups[label] >= (1 if is_last else _ENOUGH_GROUPS):
                self._watched.remove(label)
                lines.append(
                    f"warning: the reward {label} has not varied within any of {self._num_groups[label]} groups, so "
                    "it has taught nothing yet; read samples/ to see why"
                )
        return lines
