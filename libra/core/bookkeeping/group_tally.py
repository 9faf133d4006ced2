"""Counts the groups by their progress, so that policies need not scan thousands of them on every event."""

from collections.abc import Mapping

from libra.core.bookkeeping.entities import Group
from libra.core.ids import GroupId
from libra.core.views import GroupProgress


def progress_of(group: Group, complete: Mapping[GroupId, Group]) -> GroupProgress:
    """Return a group's current progress. `complete` has the groups that are ready for training."""
    return GroupProgress(
        group.version_min,
        group.num_finished,
        group.num_dropped,
        group.num_started > 0,
        group.group_id in complete,
    )


class GroupTally:
    """The number of groups with each progress. Changed groups are counted again only when it is read."""

    def __init__(self) -> None:
        self._counts: dict[GroupProgress, int] = {}
        self._counted_as: dict[GroupId, GroupProgress] = {}
        self._changed: dict[GroupId, Group] = {}

    def touch(self, group: Group) -> None:
        """Note that a group has arrived, or that its progress may have changed."""
        self._changed[group.group_id] = group

    def remove(self, group_id: GroupId) -> None:
        """Stop counting a group."""
        self._changed.pop(group_id, None)
        self._uncount(group_id)

    def counts(self, complete: Mapping[GroupId, Group]) -> dict[GroupProgress, int]:
        """Return the current counts, none of which is 0."""
        while self._changed:
            group_id, group = self._changed.popitem()
            self._uncount(group_id)
            progress = self._counted_as[group_id] = progress_of(group, complete)
            self._counts[progress] = self._counts.get(progress, 0) + 1
        return self._counts

    def _uncount(self, group_id: GroupId) -> None:
        progress = self._counted_as.pop(group_id, None)
        if progress is not None:
            self._counts[progress] -= 1
            if not self._counts[progress]:
                del self._counts[progress]
