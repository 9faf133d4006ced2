"""Caches drawn chunks, because the cells of a sweep or a search draw the same ones again and again."""

from collections.abc import Callable, Hashable
from dataclasses import fields, replace
from typing import Final

import numpy as np

from libra.workloads.table import Chunk

_MOST_CHUNKS: Final = 256
_MOST_TURNS: Final = 1_000_000
"""These take about 60 MB."""


class ChunkCache:
    """The most recently used chunks, up to a total number of turns."""

    def __init__(self) -> None:
        self._chunks: dict[Hashable, Chunk] = {}

    def get(self, key: Hashable, draw: Callable[[], Chunk]) -> Chunk:
        """Return a copy of the chunk with this key, and call `draw` if it is not cached."""
        chunk = self._chunks[key] = self._chunks.pop(key, None) or draw()
        kept = list(self._chunks.items())
        num_turns = sum(each.num_turns for _, each in kept)
        for oldest, each in kept:
            if num_turns <= _MOST_TURNS and len(self._chunks) <= _MOST_CHUNKS:
                break
            self._chunks.pop(oldest, None)
            num_turns -= each.num_turns
        values = {each.name: getattr(chunk, each.name) for each in fields(chunk)}
        return replace(
            chunk, **{name: each.copy() for name, each in values.items() if isinstance(each, np.ndarray)}
        )
