"""Dynamic sampling (DAPO, arXiv 2503.14476), which drops the groups whose rewards are all equal."""

from collections import defaultdict
from collections.abc import Iterator
from math import isnan
from typing import Final

from libra.core import events as ev
from libra.core.actions import Action, DropTrajectory, StopRun
from libra.core.ids import DropReason, GroupId, TrajectoryId
from libra.core.signal_gap import SignalGap, least_groups
from libra.core.views import ClusterView

_REWARD_TOLERANCE: Final = 2e-8
"""The range within which rewards count as equal. With a wider range, some sample has a nonzero advantage."""


class DynamicSampling:
    """Drops groups with all-equal rewards, and stops the run once no data source yields any other.

    Args:
        max_filtered_groups: The drops in a row that show this for one source, or None to follow the evidence.
    """

    def __init__(self, max_filtered_groups: int | None, groups_per_step: int) -> None:
        self._given = max_filtered_groups
        self._rewards: dict[GroupId, dict[TrajectoryId, float | None]] = {}
        self._gaps = defaultdict[str, SignalGap](lambda: SignalGap(least_groups(groups_per_step)))
        self._has_stopped = False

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
            has_signal = any(map(isnan, rewards)) or max(rewards) - min(rewards) > _REWARD_TOLERANCE
            source = view.groups[group_id].data_source if view.sources else ""
            self._gaps[source].add(1, has_signal)
            if has_signal:
                continue
            for member in members:
                yield DropTrajectory(member, DropReason.EQUAL_REWARDS, "all rewards of its group are equal")
            if not self._has_stopped and all(map(self._is_over, view.sources or [""])):
                self._has_stopped = True
                yield StopRun(self._explain(rewards[0], view))

    def _is_over(self, source: str) -> bool:
        gap = self._gaps[source]
        return gap.is_over if self._given is None else gap.num_groups >= self._given

    def _explain(self, last_reward: float, view: ClusterView) -> str:
        counts = [f"{self._gaps[name].num_groups:,} groups of the source {name}" for name in view.sources]
        dropped = " and ".join(counts) or f"{self._gaps[''].num_groups:,} groups"
        return (
            f"dynamic sampling dropped {dropped} in a row because all rewards within each were equal "
            f"({last_reward:g} in the last). Check the reward and the token limit, use a task of another difficulty "
            "or a larger n_samples, or raise policies.training.max_filtered_groups"
        )
