"""How a rollout gets on with a number of ranks that changes: the planner's law, trajectory by trajectory.

All trajectories of a rollout begin together; one that begins while another is under way makes a new curve, of what is
left and what is new. *Depth* is how far they are, as the time that they would have lived on
replicas of their own. Between two that end, every one that is still alive slows the others down by its own work, and
ranks share that; so depth d to d + e takes r ranks

    e * max(1, alive / (slots * r))  +  (work of those alive per second of their lives) * e / r        seconds.

Summed up to the longest that is `longest life + all work / r`, the planner's cycle (`libra.planner.rates`). What the
sum hides and this keeps: towards the end few are alive, and ranks hardly matter.

A *position* is a number from 0 to n: so many trajectories have ended, and the next is its fraction of the way there.
"""

from bisect import bisect_right

import numpy as np

from libra.planner.rates import TrajectoryLoads
from libra.workloads.table import Floats, Ints


class RolloutCurve:
    """life_s: that trajectories have still to live, [n]; pace: work of each per second of that, [n].

    rollouts: which rollout each belongs to, [n]. slots: sequences that a rank holds at once.
    """

    def __init__(self, life_s: Floats, pace: Floats, rollouts: Ints, slots: float) -> None:
        order = np.argsort(life_s, kind="stable")
        life_s, pace, rollouts = life_s[order], pace[order], rollouts[order]
        self._life_s, self._pace, self._rollouts = life_s, pace, rollouts
        self.num_trajectories = len(life_s)
        self._slots = slots
        self._depth_s = life_s.copy()
        self._depth_s[1:] -= life_s[:-1]
        self._alive = np.arange(len(life_s), 0, -1, dtype=np.float64)
        self._load = np.cumsum(pace[::-1])[::-1] * self._depth_s
        self._seconds: dict[int, list[float]] = {}

    @classmethod
    def of(cls, loads: TrajectoryLoads, rollout: int, count: int) -> "RolloutCurve":
        """The `rollout`th `count` trajectories of those known, which come again when there are no more."""
        which = np.arange(rollout * count, (rollout + 1) * count) % len(loads.life_s)
        life_s = loads.life_s[which]
        return cls(life_s, loads.work_s[which] / life_s, np.full(count, rollout), loads.slots)

    def joined(self, position: float, new: "RolloutCurve") -> "RolloutCurve":
        """What is left after `position`, and `new` beside it."""
        ended = int(position)
        before_s = self._life_s[ended - 1] if ended else 0.0
        left_s = self._life_s[ended:]
        depth_s = before_s + (position - ended) * (left_s[0] - before_s) if len(left_s) else 0.0
        return RolloutCurve(
            np.concatenate([left_s - depth_s, new._life_s]),
            np.concatenate([self._pace[ended:], new._pace]),
            np.concatenate([self._rollouts[ended:], new._rollouts]),
            self._slots,
        )

    def end_of(self, rollout: int) -> int:
        """The position at which all of a rollout's trajectories have ended; 0 where none was left."""
        which = np.flatnonzero(self._rollouts == rollout)
        return int(which[-1]) + 1 if len(which) else 0

    def total_s(self, ranks: int) -> float:
        """All of it, with so many ranks."""
        return self._until(ranks)[-1]

    def remaining_s(self, position: float, ranks: int, end: int | None = None) -> float:
        """From a position to another, by default to the end."""
        return self._until(ranks)[-1 if end is None else end] - self._at(position, ranks)

    def advance(self, position: float, seconds: float, ranks: int) -> float:
        """The position after so many seconds more."""
        until = self._until(ranks)
        at_s = self._at(position, ranks) + seconds
        ended = bisect_right(until, at_s) - 1
        if ended >= self.num_trajectories:
            return float(self.num_trajectories)
        return max(position, ended + (at_s - until[ended]) / (until[ended + 1] - until[ended]))

    def _at(self, position: float, ranks: int) -> float:
        until, ended = self._until(ranks), int(position)
        if ended >= self.num_trajectories:
            return until[-1]
        return until[ended] + (position - ended) * (until[ended + 1] - until[ended])

    def _until(self, ranks: int) -> list[float]:
        """Seconds until so many trajectories have ended, [n + 1]."""
        known = self._seconds.get(ranks)
        if known is None:
            rounds = np.maximum(1.0, self._alive / (self._slots * ranks))
            known = [0.0, *(self._depth_s * rounds + self._load / ranks).cumsum().tolist()]
            self._seconds[ranks] = known
        return known
