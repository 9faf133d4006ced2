"""Measures the share of groups that dynamic sampling keeps."""

from collections import deque
from math import sqrt
from typing import Final

import numpy as np

from libra.core import events as ev
from libra.core.views import ClusterView
from libra.planner.history import LEAST_KEPT_SHARE

_WINDOWS: Final = (64, 128, 256, 512, 1024)
"""Numbers of groups over which the share may be taken."""
_CLEAR: Final = 2.0
"""Standard errors by which a longer window must differ before a shorter one is preferred."""


class Filtering:
    """Follows the verdicts on complete groups. A group is judged before the planner hears of its end."""

    def __init__(self) -> None:
        self._are_kept: deque[bool] = deque(maxlen=_WINDOWS[-1])
        self._num_discarded = 0

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """To be called with every event. Groups that are dropped at other events were too old."""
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
        """The share in the longest recent window that agrees with all shorter ones; 0 before the first group."""
        if not self._are_kept:
            return 0.0
        verdicts = np.array(self._are_kept)
        low, high, found = 0.0, 1.0, 0.0
        for size in _WINDOWS:
            window = verdicts[-size:]
            share = float(window.mean())
            if not low <= share <= high:
                break
            margin = _CLEAR * sqrt(share * (1 - share) / len(window)) + 1 / len(window)
            low, high, found = max(low, share - margin), min(high, share + margin), share
        return max(LEAST_KEPT_SHARE, round(found, 2))
