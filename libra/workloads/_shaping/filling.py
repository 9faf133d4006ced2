"""Fills a trace's short groups with trajectories that are drawn from its other groups."""

from collections.abc import Hashable, Iterator, Sequence
from itertools import cycle, islice

import numpy as np


class Filler:
    """Splits groups to one size, and draws the samples that they lack.

    Copies of a group's own samples would have equal rewards, so a trainer that skips such groups would idle.

    Args:
        pools: Each row's pool, such as its data source and train step. A group draws from its own pool.
    """

    def __init__(self, pools: Sequence[Hashable], size: int, rng: np.random.Generator) -> None:
        self._pools, self._size, self._rng = pools, size, rng
        self._rows: dict[Hashable, list[int]] = {}
        self._draws: dict[Hashable, Iterator[int]] = {}
        for row, pool in enumerate(pools):
            self._rows.setdefault(pool, []).append(row)

    def groups(self, members: list[int]) -> list[list[int]]:
        """Return a prompt's samples in full groups, each of which begins with one of them."""
        groups = [members[start : start + self._size] for start in range(0, len(members), self._size)]
        if missing := self._size - len(groups[-1]):
            pool = self._pools[groups[-1][0]]
            if (
                pool not in self._draws
            ):  # Cycling uses every row equally often, which keeps their distribution.
                self._draws[pool] = cycle(self._rng.permutation(self._rows[pool]).tolist())
            own = set(groups[-1]) if len(self._rows[pool]) > len(groups[-1]) else set[int]()
            groups[-1] += islice((row for row in self._draws[pool] if row not in own), missing)
        return groups


def filling_notes(num_drawn: int, num_recorded: int, size: int) -> list[str]:
    """Return a note on the drawn trajectories, if there are any."""
    note = (
        f"{num_drawn} trajectories are drawn from the {num_recorded} recorded ones to fill groups of {size}"
    )
    return [note] if num_drawn else []
