"""How a colocated, streaming trainer uses the tail of a batch, under `streaming_rule: large_parts`.

Each part of a step pays a fixed overhead, so parts should be few. But the ranks that come free during a part cannot
join it. The sum of both losses is least if a part's duration grows as the root of busy ranks over other ranks.
"""

from collections.abc import Sequence
from math import sqrt
from typing import Final

from libra.core import events as ev
from libra.core._asynchrony import groups_ahead
from libra.core.ids import NextStep, Place, TrajectoryId
from libra.core.views import ClusterView, GroupView

_PART_SHARE: Final = 0.3
"""Of the time that a whole step takes, a part on half of the ranks. It suits an overhead of about 4 % of a step."""
_LEAST_SHARE: Final = 0.03
"""Of a batch's tokens, the least that repays a part's overhead."""
_SLACK: Final = 1.3
"""A part grows by up to this factor, if no groups are left over then."""


class Tail:
    """Follows the trajectories that await their reward, and sizes the parts of a step."""

    def __init__(self, groups_per_step: int, max_staleness: float) -> None:
        self._groups_per_step = groups_per_step
        self._most_groups = groups_per_step + groups_ahead(max_staleness, groups_per_step)
        self._scoring: set[TrajectoryId] = set()
        self._too_few_at = -1  # `view.num_groups_started` when too few groups had begun

    def note(self, event: ev.Event) -> None:
        """Follow last turns and the ends of trajectories."""
        if isinstance(event, ev.TurnFinished):
            if event.next_step is NextStep.END:
                self._scoring.add(event.trajectory_id)
        elif isinstance(event, ev.TrajectoryFinished):
            self._scoring.discard(event.trajectory_id)
        elif isinstance(event, ev.TrajectoriesDropped):
            self._scoring.difference_update(event.trajectory_ids)

    def awaits_only_rewards(self, view: ClusterView) -> bool:
        """Return whether all that the staleness bound allows has been generated, so that no replica is needed."""
        if view.num_active > len(self._scoring):
            return False
        # A subclass may keep events from this class, so the view decides.
        live = view.trajectories
        num_scoring = sum(each in live and live[each].place is Place.IN_TOOL for each in self._scoring)
        if num_scoring < view.num_active:
            return False
        # If no group has begun since there were too few, the groups need not be counted again.
        if view.num_groups_started == self._too_few_at:
            return False
        begun = [group for group in view.groups.values() if group.num_started]
        if len(begun) < self._most_groups:
            self._too_few_at = view.num_groups_started
            return False
        return all(each.num_started == each.size for each in begun)

    def repays_overhead(self, waiting: Sequence[GroupView], view: ClusterView) -> bool:
        """Return whether these complete groups are enough for a part."""
        return bool(waiting) and _tokens(waiting) >= _LEAST_SHARE * self._batch_tokens(view)

    def part_tokens(self, waiting: Sequence[GroupView], num_ranks: int, view: ClusterView) -> float:
        """Return how many of the waiting tokens to give to some of the data-parallel ranks."""
        all_ranks = view.trainer.layout[3]
        step_share = _PART_SHARE * sqrt(num_ranks / max(1, all_ranks - num_ranks))
        tokens = step_share * num_ranks / all_ranks * self._batch_tokens(view)
        return _tokens(waiting) if _tokens(waiting) < _SLACK * tokens else tokens

    def _batch_tokens(self, view: ClusterView) -> float:
        """Estimate a batch's tokens from the groups that are complete."""
        complete = list(view.complete_groups.values())
        return self._groups_per_step * _tokens(complete) / len(complete)


def _tokens(groups: Sequence[GroupView]) -> int:
    return sum(group.num_tokens for group in groups)
