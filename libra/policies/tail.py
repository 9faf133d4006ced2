"""The choice of how much a colocated trainer trains on at a time while rollout finishes a batch.

With `stream_training`, a train step is split into gradient accumulation passes ("parts"). Each
pass has a fixed overhead, which favors long passes. But data-parallel ranks that become free during a pass
cannot join it, which favors short ones. The least time is lost if a pass's duration is proportional to
sqrt(busy ranks / other ranks).
"""

from collections.abc import Sequence
from math import sqrt
from typing import Final

from libra.core import events as ev
from libra.core.asynchrony import groups_ahead
from libra.core.ids import NextStep, Place, TrajectoryId
from libra.core.views import ClusterView, GroupView

_PART_TIME_FRACTION: Final = 0.3
"""The duration of a gradient accumulation pass on half of the ranks, as a fraction of a whole train step. It
suits an overhead per pass of about 4 % of a step.
"""
_MIN_TOKEN_FRACTION: Final = 0.03
"""The smallest fraction of a batch's tokens that is worth the overhead of a gradient accumulation pass."""
_SLACK: Final = 1.3
"""The factor by which a gradient accumulation pass may grow in order to include all waiting groups."""


class Tail:
    """Decides how many tokens a colocated trainer trains on at a time before its batch is complete.

    It also detects when only rewards are outstanding, so that the trainer can take all shared GPUs.
    """

    def __init__(self, groups_per_step: int, max_staleness: float) -> None:
        self._groups_per_step = groups_per_step
        self._most_groups = groups_per_step + groups_ahead(max_staleness, groups_per_step)
        self._scoring: set[TrajectoryId] = set()
        self._too_few_at = -1  # `view.num_groups_started` when too few groups had last started.

    def note(self, event: ev.Event) -> None:
        """Update the set of trajectories that have finished generating and await their reward."""
        if isinstance(event, ev.TurnFinished):
            if event.next_step is NextStep.END:
                self._scoring.add(event.trajectory_id)
        elif isinstance(event, ev.TrajectoryFinished):
            self._scoring.discard(event.trajectory_id)
        elif isinstance(event, ev.TrajectoriesDropped):
            self._scoring.difference_update(event.trajectory_ids)

    def awaits_only_rewards(self, view: ClusterView) -> bool:
        """Return whether rollout has generated all that the staleness bound allows, so no replica is needed."""
        if view.num_active > len(self._scoring):
            return False
        # A `TrainLoop` subclass may not forward every event, so confirm against the view.
        live = view.trajectories
        num_scoring = sum(each in live and live[each].place is Place.IN_TOOL for each in self._scoring)
        if num_scoring < view.num_active:
            return False
        # Skip the count if no group has started since it last found too few.
        if view.num_groups_started == self._too_few_at:
            return False
        begun = [group for group in view.groups.values() if group.num_started]
        if len(begun) < self._most_groups:
            self._too_few_at = view.num_groups_started
            return False
        return all(each.num_started == each.size for each in begun)

    def repays_overhead(self, waiting: Sequence[GroupView], view: ClusterView) -> bool:
        """Return whether the `waiting` groups have enough tokens to be worth a gradient accumulation pass."""
        return bool(waiting) and _tokens(waiting) >= _MIN_TOKEN_FRACTION * self._batch_tokens(view)

    def part_tokens(self, waiting: Sequence[GroupView], num_ranks: int, view: ClusterView) -> float:
        """Return the number of tokens for the next gradient accumulation pass on `num_ranks` DP ranks.

        Args:
            waiting: The complete groups whose gradients have not been accumulated.
        """
        all_ranks = view.trainer.layout[3]
        step_share = _PART_TIME_FRACTION * sqrt(num_ranks / max(1, all_ranks - num_ranks))
        tokens = step_share * num_ranks / all_ranks * self._batch_tokens(view)
        return _tokens(waiting) if _tokens(waiting) < _SLACK * tokens else tokens

    def _batch_tokens(self, view: ClusterView) -> float:
        """Estimate the number of tokens in a batch from the complete groups."""
        complete = list(view.complete_groups.values())
        return self._groups_per_step * _tokens(complete) / len(complete)


def _tokens(groups: Sequence[GroupView]) -> int:
    return sum(group.num_tokens for group in groups)
