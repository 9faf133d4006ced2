"""Fills a trace's short groups with trajectories that are drawn from its other groups."""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, cycle, islice
from typing import Final

import numpy as np

from libra.workloads.shaping.sequences import with_forks_of
from libra.workloads.table import Chunk, Ints

_TRIES_PER_SAMPLE: Final = 16


class Filler:
    """Splits groups to one size, and draws the samples that they lack.

    Copies of a group's own samples would have equal rewards, so a trainer that skips such groups would idle.
    A drawn trajectory gets the group's prompt, so it is passed over if it would then outgrow the longest context.

    Args:
        pools: Each row's pool, such as its data source and train step. A group draws from its own pool.
        first_turn, prompt_tokens, output_tokens: The rows' turns, as in `Chunk`.
    """

    def __init__(
        self,
        pools: Sequence[Hashable],
        size: int,
        rng: np.random.Generator,
        first_turn: Ints,
        prompt_tokens: Ints,
        output_tokens: Ints,
    ) -> None:
        contexts = np.maximum.reduceat(prompt_tokens + output_tokens, first_turn[:-1])
        self._growth = contexts - prompt_tokens[first_turn[:-1]]
        self._room = contexts.max() - prompt_tokens[first_turn[:-1]]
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
            # Cycling uses every row equally often, which keeps their distribution.
            if pool not in self._draws:
                self._draws[pool] = cycle(self._rng.permutation(self._rows[pool]).tolist())
            own, room = list(groups[-1]), self._room[groups[-1][0]]
            tries = islice(self._draws[pool], _TRIES_PER_SAMPLE * missing + len(own))
            drawn = (row for row in tries if row not in own and self._growth[row] <= room)
            groups[-1] += islice(chain(drawn, cycle(own)), missing)
        return groups


def with_first_prompts(chunk: Chunk, first_tokens: Ints, shared_tokens: Ints) -> Chunk:
    """Return the trajectories as they would be with first prompts of these lengths and shared prefixes."""
    starts = chunk.first_turn[:-1]
    shift = np.repeat(first_tokens - chunk.prompt_tokens[starts], np.diff(chunk.first_turn))
    prompts = np.maximum(1, chunk.prompt_tokens + shift)
    prefixes = np.where(shift == 0, chunk.prefix_tokens, np.clip(chunk.prefix_tokens + shift, 0, prompts))
    prefixes[starts] = shared_tokens
    return with_forks_of(chunk, replace(chunk, prompt_tokens=prompts, prefix_tokens=prefixes))


def filling_notes(num_drawn: int, num_recorded: int, size: int) -> list[str]:
    """Return a note on the drawn trajectories, if there are any."""
    note = (
        f"{num_drawn} trajectories are drawn from the {num_recorded} recorded ones to fill groups of {size}"
    )
    return [note] if num_drawn else []
