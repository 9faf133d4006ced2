"""Sticky assignment of trajectories to the attention ranks of a data-parallel engine.

vLLM would pick a rank for each request, but a trajectory's context is cached only on the rank that served its
previous turn.
"""

from collections import OrderedDict
from typing import Final

from libra.core.ids import TrajectoryId

_MAX_TRACKED_TRAJECTORIES: Final = 1 << 16
"""The number of trajectories whose rank is remembered. Older contexts have long been evicted from the engine."""


class RankBalancer:
    """Pins each new trajectory to the data-parallel rank with the fewest turns, breaking ties round-robin."""

    def __init__(self, num_ranks: int) -> None:
        self._num_turns = [0] * num_ranks
        self._next = 0
        self._ranks: OrderedDict[TrajectoryId, int] = OrderedDict()

    def enter(self, trajectory_id: TrajectoryId) -> int | None:
        """Record the start of a trajectory's turn and return its rank, or None for a single-rank engine."""
        count = len(self._num_turns)
        if count == 1:
            return None
        rank = self._ranks.pop(trajectory_id, None)
        if rank is None:
            in_turn = [(self._next + offset) % count for offset in range(count)]
            rank = min(in_turn, key=self._num_turns.__getitem__)
            self._next = rank + 1
        self._ranks[trajectory_id] = rank
        if len(self._ranks) > _MAX_TRACKED_TRAJECTORIES:
            self._ranks.popitem(last=False)
        self._num_turns[rank] += 1
        return rank

    def leave(self, rank: int | None) -> None:
        """Record that a turn on `rank` has ended."""
        if rank is not None:
            self._num_turns[rank] -= 1
