"""Measurement of the fraction of groups that dynamic sampling keeps."""

from collections import deque
from math import sqrt
from typing import Final

import numpy as np

from libra.core import events as ev
from libra.core.views import ClusterView
from libra.planner.history import LEAST_KEPT_SHARE

_WINDOWS: Final = (64, 128, 256, 512, 1024)
"""The candidate window sizes, in groups, for measuring the kept fraction."""
_MIN_STANDARD_ERRORS: Final = 2.0
"""The number of standard errors by which a longer window must differ for a shorter one to be preferred."""


class Filtering:
    """Tracks which complete groups dynamic sampling keeps or drops.

    The training policy handles each event first, so a rejected group is already gone from the view when this
    class sees it complete.
    """

    def __init__(self) -> None:
        self._are_kept: deque[bool] = deque(maxlen=_WINDOWS[-1])
        self._num_discarded = 0

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Record whether dynamic sampling kept the group that this event completed, if any.

        Call this with every event, so that groups dropped for staleness are not counted as filtered.
        """
        is_discarded = view.num_groups_discarded > self._num_discarded
        self._num_discarded = view.num_groups_discarded
        if not isinstance(event, ev.TrajectoryFinished | ev.TrajectoryScored):
            return
        trajectory = view.trajectories.get(event.trajectory_id)
        if trajectory is None and is_discarded:
            self._are_kept.append(False)
        elif trajectory is not None and trajectory.group_id in view.complete_groups:
            self._are_kept.append(True)

    @property
    def kept_share(self) -> float:
        """The fraction of recent groups that dynamic sampling kept, or 0 before the first group.

        To follow drift, it uses the longest recent window whose fraction is within sampling error of every
        shorter window's. The result is at least `LEAST_KEPT_SHARE`.
        """
        if not self._are_kept:
            return 0.0
        verdicts = np.array(self._are_kept)
        low, high, found = 0.0, 1.0, 0.0
        for size in _WINDOWS:
            window = verdicts[-size:]
            share = float(window.mean())
            if not low <= share <= high:
                break
            margin = _MIN_STANDARD_ERRORS * sqrt(share * (1 - share) / len(window)) + 1 / len(window)
            low, high, found = max(low, share - margin), min(high, share + margin), share
        return max(LEAST_KEPT_SHARE, round(found, 2))
