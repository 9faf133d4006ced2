"""DAPO's dynamic sampling (arXiv 2503.14476), which drops groups whose rewards are all equal.

Admission does not count dropped groups, so it starts replacements. A group with an unknown reward (`nan`) is
kept. The placeholder reward of a masked trajectory whose grader failed is left out of the comparison. Only
the rewards of live groups stay in memory.
"""

from collections.abc import Iterator
from math import isnan
from typing import Final

from libra.core import events as ev
from libra.core.actions import Action, DropTrajectory, StopRun
from libra.core.ids import DropReason, GroupId, TrajectoryId
from libra.core.views import ClusterView

_REWARD_TOLERANCE: Final = 2e-8
"""The range within which rewards count as equal. With a wider range, some sample has a nonzero advantage."""


class DynamicSampling:
    """Drops groups with all-equal rewards, and stops the run after `max_filtered_groups` drops in a row."""

    def __init__(self, max_filtered_groups: int) -> None:
        self._limit = max_filtered_groups
        self._rewards: dict[GroupId, dict[TrajectoryId, float | None]] = {}
        self._num_in_a_row = 0

    def note(self, event: ev.TrajectoryFinished | ev.TrajectoryScored, view: ClusterView) -> None:
        """Store a trajectory's reward until its group is complete."""
        trajectory = view.trajectories.get(event.trajectory_id)
        if trajectory is None:
            return
        if len(self._rewards) > 2 * len(view.groups):  # Forget groups that were dropped for another reason.
            self._rewards = {key: each for key, each in self._rewards.items() if key in view.groups}
        self._rewards.setdefault(trajectory.group_id, {})[event.trajectory_id] = (
            None if event.is_placeholder else event.reward
        )

    def filter(self, view: ClusterView) -> Iterator[Action]:
        """Drop each group that has completed since the last call, if its rewards are all equal."""
        for group_id in [key for key in view.complete_groups if key in self._rewards]:
            known = self._rewards.pop(group_id)
            members = [member.trajectory_id for member in view.groups[group_id].members()]
            rewards = [reward for member in members if (reward := known[member]) is not None] or [0.0]
            if any(map(isnan, rewards)) or max(rewards) - min(rewards) > _REWARD_TOLERANCE:
                self._num_in_a_row = 0
                continue
            source = view.groups[group_id].data_source
            of_source = f", which is of the source {source}" if source in view.sources else ""
            for member in members:
                yield DropTrajectory(member, DropReason.EQUAL_REWARDS, "all rewards of its group are equal")
            self._num_in_a_row += 1
            if self._num_in_a_row == self._limit:
                yield StopRun(
                    f"dynamic sampling dropped {self._limit} groups in a row because all rewards within each were "
                    f"equal ({rewards[0]:g} in the last{of_source}). Check the reward and the token limit, use a "
                    "task of another difficulty or a larger n_samples, or raise policies.training.max_filtered_groups"
                )
