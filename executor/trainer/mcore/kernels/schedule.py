"""Scheduling of a micro-batch's attention work across cuDNN and the Triton kernels."""

from collections.abc import Sequence
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
from torch import Tensor

from executor.trainer.common.loss import on_device
from executor.trainer.packing import Run


class Tile(NamedTuple):
    """The tile size and launch settings of a Triton kernel."""

    rows: int
    keys: int
    warps: int
    stages: int


# The fastest of three or four settings tried on an H200, with a head size of 128.
OUTPUT_TILE: Final = Tile(128, 32, 4, 3)
QUERY_TILE: Final = Tile(OUTPUT_TILE.rows, 64, 8, 3)
KEY_TILE: Final = Tile(64, 128, 8, 3)


class Schedule:
    """The choice of cuDNN or Triton attention for each sequence in a packed micro-batch.

    All layers share the schedule. If Triton sequences share a prompt, each writes its contribution to the
    prompt's key gradient into its own scratch rows, after the last token.

    Args:
        shape: The query tensor's shape.
        long_tokens: The minimum number of keys for using cuDNN.

    Attributes:
        long: The cuDNN sequences.
        short: The Triton sequences.
        parts: Maps a prompt's (first token, length) to its (first scratch row, number of contributions).
        key_rows: The key gradient's row count, including scratch rows.
    """

    def __init__(self, runs: Sequence[Run], shape: Sequence[int], kv_heads: int, long_tokens: int) -> None:
        count, heads, size = shape
        self._group = heads // kv_heads
        self.long: list[Run] = []
        self.short: list[Run] = []
        for run in runs:
            # cuDNN recomputes the prompt, which costs a quarter of its time if the prompt is half of the
            # keys.
            is_long = run.num_keys >= max(long_tokens, 2 * run.prompt_tokens)
            (self.long if is_long else self.short).append(run)
        self.parts: dict[tuple[int, int], tuple[int, int]] = {}
        self.key_rows = count
        for run in self.short:  # Runs that share a prompt are adjacent.
            if run.prompt_tokens:
                prompt = (run.prompt_first, run.prompt_tokens)
                first, number = self.parts.get(prompt, (self.key_rows, 0))
                self.parts[prompt] = (first, number + 1)
                self.key_rows += run.prompt_tokens
        elements = max(count * heads, self.key_rows * kv_heads) * size
        self._count, self._dtype = count, np.int32 if elements < 2**31 else np.int64

    @cached_property
    def query_work(self) -> Tensor:
        """The work items of `query_tiles_kernel`, costliest first so that all programs finish together."""
        group = self._group
        tiles = [
            (row, *run)
            for run in self.short
            for row in range(run.first * group, run.end * group, OUTPUT_TILE.rows)
        ]
        work = np.array(tiles, self._dtype)
        row, first, _, _, prompt_tokens = work.T
        return on_device(work[np.argsort(first - prompt_tokens - row // group, kind="stable")])

    @cached_property
    def key_work(self) -> Tensor:
        """The work items of `key_tiles_kernel`, one per tile of keys, costliest first."""
        tiles, spare = [], self._count
        for run in self.short:
            for key in range(run.first, run.end, KEY_TILE.keys):
                tiles.append((key, run.end, key, run.end, key))
            for key in range(run.prompt_first, run.prompt_end, KEY_TILE.keys):
                tiles.append((key, run.prompt_end, run.first, run.end, spare + key - run.prompt_first))
            spare += run.prompt_tokens
        work = np.array(tiles, self._dtype)
        _, _, first, end, _ = work.T
        return on_device(work[np.argsort(first - end, kind="stable")])
