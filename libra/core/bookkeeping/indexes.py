"""Indexes that spare scheduling policies a scan: the least loaded replica, and prompt group counts by progress.

Loads are small integers that usually change by one, so `LoadIndex` keeps one ordered set per load and tracks
the lowest load. Ties go to the replica that has had its load the longest, which spreads new work instead of
favoring the lowest id.
"""

from collections.abc import Mapping

from libra.core.bookkeeping.entities import Group
from libra.core.ids import GroupId
from libra.core.views import GroupProgress


class LoadIndex[K]:
    """A bucket queue that maps keys to non-negative integer loads and finds the least loaded key."""

    __slots__ = ("_floor", "_levels", "_load")

    def __init__(self) -> None:
        self._load: dict[K, int] = {}
        self._levels: list[dict[K, None]] = [{}]
        self._floor = 0

    def __len__(self) -> int:
        return len(self._load)

    def set(self, key: K, load: int) -> None:
        """Add a key or change its load, in constant time unless the load skips levels."""
        old = self._load.get(key)
        if old is not None:
            if old == load:
                return
            del self._levels[old][key]
        levels = self._levels
        while load >= len(levels):
            levels.append({})
        levels[load][key] = None
        self._load[key] = load
        if load < self._floor:
            self._floor = load

    def load_of(self, key: K) -> int | None:
        """Return a key's load, or None if the key is absent."""
        return self._load.get(key)

    def discard(self, key: K) -> None:
        """Remove a key if it is present."""
        load = self._load.pop(key, None)
        if load is not None:
            del self._levels[load][key]

    def least(self) -> tuple[K, int] | None:
        """Return the least loaded key and its load, or None if the index is empty."""
        if not self._load:
            return None
        levels = self._levels
        floor = self._floor
        while not levels[floor]:
            floor += 1
        self._floor = floor
        return next(iter(levels[floor])), floor


def index_of[K](indexes: dict[int, LoadIndex[K]], tp_size: int) -> LoadIndex[K]:
    """Return the load index for the TP size `tp_size`, creating it if needed."""
    index = indexes.get(tp_size)
    if index is None:
        index = indexes[tp_size] = LoadIndex()
    return index


def least_of[K](indexes: dict[int, LoadIndex[K]], tp_size: int | None) -> tuple[K, int] | None:
    """Return the least loaded key and its load for the TP size `tp_size`, or for all sizes if None."""
    if tp_size is not None:
        index = indexes.get(tp_size)
        return None if index is None else index.least()
    best: tuple[K, int] | None = None
    for each in sorted(indexes) if len(indexes) > 1 else indexes:
        found = indexes[each].least()
        if found is not None and (best is None or found[1] < best[1]):
            best = found
    return best


def progress_of(group: Group, complete: Mapping[GroupId, Group]) -> GroupProgress:
    """Summarize how far a prompt group's rollouts have come. `complete` has the groups ready for training."""
    return GroupProgress(
        group.version_min,
        group.num_finished,
        group.num_dropped,
        group.num_started > 0,
        group.group_id in complete,
    )


class GroupTally:
    """A count of prompt groups per state of progress (`GroupProgress`), updated lazily when it is read."""

    def __init__(self) -> None:
        self._counts: dict[GroupProgress, int] = {}
        self._counted_as: dict[GroupId, GroupProgress] = {}
        self._changed: dict[GroupId, Group] = {}

    def touch(self, group: Group) -> None:
        """Mark a new or changed prompt group to be recounted at the next call of `counts`."""
        self._changed[group.group_id] = group

    def remove(self, group_id: GroupId) -> None:
        """Stop counting a group."""
        self._changed.pop(group_id, None)
        self._uncount(group_id)

    def counts(self, complete: Mapping[GroupId, Group]) -> dict[GroupProgress, int]:
        """Return the nonzero counts of prompt groups by progress. `complete` has the groups ready for training."""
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
