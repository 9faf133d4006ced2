"""An index that finds the least loaded replica in constant time.

Loads are small integers that usually change by one, so the index keeps one ordered set per load and tracks
the lowest load. Ties go to the replica that has had its load the longest, which spreads new work instead of
favoring the lowest id.
"""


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


def index_of[K](indexes: dict[int, LoadIndex[K]], degree: int) -> LoadIndex[K]:
    """Return the load index for the TP size `degree`, creating it if needed."""
    index = indexes.get(degree)
    if index is None:
        index = indexes[degree] = LoadIndex()
    return index


def least_of[K](indexes: dict[int, LoadIndex[K]], degree: int | None) -> tuple[K, int] | None:
    """Return the least loaded key and its load for the TP size `degree`, or for all sizes if None."""
    if degree is not None:
        index = indexes.get(degree)
        return None if index is None else index.least()
    best: tuple[K, int] | None = None
    for each in sorted(indexes) if len(indexes) > 1 else indexes:
        found = indexes[each].least()
        if found is not None and (best is None or found[1] < best[1]):
            best = found
    return best
