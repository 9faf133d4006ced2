"""Gives each trajectory one attention rank of a data-parallel engine.

vLLM would choose a rank for every request anew, and a turn finds its trajectory's cached context only on the rank
that served the turn before.
"""

from collections import OrderedDict
from typing import Final

from libra.core.ids import TrajectoryId

_REMEMBERED: Final = 1 << 16
"""Trajectories whose rank is kept. The engine has long evicted the context of an older one."""


class RankBalancer:
    """A trajectory's first turn goes to the rank with the fewest turns, and equal ranks take turns."""

    def __init__(self, num_ranks: int) -> None:
        self._num_turns = [0] * num_ranks
        self._next = 0
        self._ranks: OrderedDict[TrajectoryId, int] = OrderedDict()

    def enter(self, trajectory_id: TrajectoryId) -> int | None:
        """Count a turn, and return its rank; None for an engine that has only one."""
        count = len(self._num_turns)
        if count == 1:
            return None
        rank = self._ranks.pop(trajectory_id, None)
        if rank is None:
            in_turn = [(self._next + offset) % count for offset in range(count)]
            rank = min(in_turn, key=self._num_turns.__getitem__)
            self._next = rank + 1
        self._ranks[trajectory_id] = rank
        if len(self._ranks) > _REMEMBERED:
            self._ranks.popitem(last=False)
        self._num_turns[rank] += 1
        return rank

    def leave(self, rank: int | None) -> None:
        """Count a turn on this rank as ended."""
        if rank is not None:
            self._num_turns[rank] -= 1
