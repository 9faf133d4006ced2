"""A cache of generated trajectory batches, since a sweep or search generates the same batches often."""

from collections.abc import Callable, Hashable
from dataclasses import fields, replace
from typing import Final

import numpy as np

from libra.workloads.table import Chunk

_MAX_CHUNKS: Final = 256
_MAX_TURNS: Final = 1_000_000
"""The maximum number of cached turns, which take about 60 MB."""


class ChunkCache:
    """An LRU cache of trajectory batches (`Chunk`), bounded by their number and their total turns."""

    def __init__(self) -> None:
        self._chunks: dict[Hashable, Chunk] = {}

    def get(self, key: Hashable, draw: Callable[[], Chunk]) -> Chunk:
        """Return a copy of the chunk cached under `key`, calling `draw` to generate it on a miss."""
        chunk = self._chunks[key] = self._chunks.pop(key, None) or draw()
        kept = list(self._chunks.items())
        num_turns = sum(each.num_turns for _, each in kept)
        for oldest, each in kept:
            if num_turns <= _MAX_TURNS and len(self._chunks) <= _MAX_CHUNKS:
                break
            self._chunks.pop(oldest, None)
            num_turns -= each.num_turns
        values = {each.name: getattr(chunk, each.name) for each in fields(chunk)}
        return replace(
            chunk, **{name: each.copy() for name, each in values.items() if isinstance(each, np.ndarray)}
        )
