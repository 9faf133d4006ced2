"""Warns of a reward function that gives all completions of a prompt the same score, and so teaches nothing."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from executor.tasks._rewards.weighted_rewards import WeightedRewards
from executor.tasks.episodes import Episode

_ENOUGH_GROUPS: Final = 16


class ConstantRewards:
    """Follows each function until it has varied within a group, or was reported."""

    def __init__(self, rewards: WeightedRewards | None) -> None:
        self._watched = rewards.weighted if rewards else []
        self._is_single = bool(rewards and rewards.is_single)
        self._num_groups: Counter[str] = Counter()

    def warnings(self, episodes: Sequence[Episode], *, is_last: bool) -> list[str]:
        """Take a step's episodes, and return lines for the user. is_last: no more evidence will come."""
        lines: list[str] = []
        for label in list(self._watched):
            groups: dict[int, list[float]] = {}
            for each in episodes:
                if (score := each.reward if self._is_single else each.reward_parts.get(label)) is not None:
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
