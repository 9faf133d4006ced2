"""Warns of a weight sync that has become slow, long before it reaches its deadline."""

from collections import defaultdict, deque
from collections.abc import Callable
from statistics import median
from typing import Final

from libra.core.ids import ReplicaId

_FACTOR: Final = 5
_LEAST_S: Final = 10.0
"""A shorter load is not worth a warning, however fast the others were."""
_FEWEST_LOADS: Final = 3
_MOST_LOADS: Final = 50


class LoadTimes:
    """Compares each load, with its wake-up if there is one, with the replica's own recent ones."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._recent_s: defaultdict[ReplicaId, deque[float]] = defaultdict(lambda: deque(maxlen=_MOST_LOADS))

    def add(self, replica_id: ReplicaId, duration_s: float) -> None:
        """Take in a load that has succeeded."""
        recent_s = self._recent_s[replica_id]
        if len(recent_s) >= _FEWEST_LOADS and duration_s > max(_LEAST_S, _FACTOR * median(recent_s)):
            self._warn(
                f"warning: replica {replica_id} took {duration_s:.1f} s to load weights, where its median is "
                f"{median(recent_s):.1f} s; check its log, the disk and the network"
            )
        recent_s.append(duration_s)
