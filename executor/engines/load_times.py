"""Warnings about weight syncs that have become slow, long before they time out."""

from collections import defaultdict, deque
from collections.abc import Callable
from statistics import median
from typing import Final

from libra.core.ids import ReplicaId

_FACTOR: Final = 5
_MIN_WARNING_DURATION_S: Final = 10.0
"""The duration below which a weight load never triggers a warning."""
_MIN_SAMPLES: Final = 3
_MAX_SAMPLES: Final = 50


class LoadTimes:
    """Warns if a replica's weight load, including any wake-up, is much slower than its recent median."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._recent_s: defaultdict[ReplicaId, deque[float]] = defaultdict(lambda: deque(maxlen=_MAX_SAMPLES))

    def add(self, replica_id: ReplicaId, duration_s: float) -> None:
        """Record a successful weight load's duration, and warn if it is unusually long."""
        recent_s = self._recent_s[replica_id]
        if len(recent_s) >= _MIN_SAMPLES and duration_s > max(
            _MIN_WARNING_DURATION_S, _FACTOR * median(recent_s)
        ):
            self._warn(
                f"warning: replica {replica_id} took {duration_s:.1f} s to load weights, where its median is "
                f"{median(recent_s):.1f} s; check its log, the disk and the network"
            )
        recent_s.append(duration_s)
