"""Shrinks each batch of a workload for a scale model, which has only some of the job's replicas."""

import numpy as np

from libra.workloads.shaping.groups import concat_chunks, select_trajectories
from libra.workloads.shaping.representative import GOLDEN, durations_s, first_groups
from libra.workloads.table import Chunk, Floats, Ints, WorkloadSource


class ThinnedSource:
    """A workload source that keeps `kept` of every `whole` groups of `trace`, with their mean length.

    Args:
        keeps_slowest: Whether each batch keeps its slowest trajectory. That decides the step time if the trainer
            waits for it, but makes stragglers too common if it does not.
    """

    def __init__(self, trace: WorkloadSource, whole: int, kept: int, *, keeps_slowest: bool) -> None:
        self.supply, self.trace = trace.supply, trace
        self._whole, self._kept, self._keeps_slowest = whole, kept, keeps_slowest
        self._rest: Chunk | None = None
        self._num_batches = 0

    def next_chunk(self) -> Chunk | None:
        """Return the kept groups of the next batch, or None at the end."""
        if (batch := self._next_batch()) is None:
            return None
        group = np.unique(batch.group_id, return_inverse=True)[1]
        tokens = np.bincount(group, np.add.reduceat(batch.output_tokens, batch.first_turn[:-1])).astype(float)
        count = max(1, round(self._kept * len(tokens) / self._whole))
        self._num_batches += 1
        if self._keeps_slowest and count > 1:
            kept = _with_slowest(tokens, int(group[durations_s(batch).argmax()]), count)
        else:
            places = (np.arange(count) + GOLDEN * self._num_batches % 1) * len(tokens) / count
            kept = np.argsort(tokens, kind="stable")[places.astype(np.int64)]
        return select_trajectories(batch, np.flatnonzero(np.isin(group, kept)))

    def _next_batch(self) -> Chunk | None:
        num_left = len(np.unique(self._rest.group_id)) if self._rest else 0
        chunks = [each for each in (self._rest, first_groups(self.trace, self._whole - num_left)) if each]
        if not chunks:
            return None
        read = concat_chunks(chunks)
        is_later = np.unique(read.group_id, return_inverse=True)[1] >= self._whole
        self._rest = select_trajectories(read, np.flatnonzero(is_later)) if is_later.any() else None
        return select_trajectories(read, np.flatnonzero(~is_later)) if self._rest else read


def _with_slowest(tokens: Floats, slowest: int, count: int) -> Ints:
    """Return `slowest` and other groups at evenly spaced ranks of size, whose mean size is that of all groups.

    The ranks reach as far up as that mean allows.
    """
    others = np.delete(np.arange(len(tokens)), slowest)
    others = others[np.argsort(tokens[others], kind="stable")]
    reaches = np.linspace(max(0.6, (count - 1) / len(others)), 1, 41)[:, None, None] * len(others)
    offsets = np.linspace(0.05, 0.95, 7)[:, None]
    ranks = (reaches * (np.arange(count - 1) + offsets) / (count - 1)).astype(np.int64)
    tries = others[ranks.reshape(-1, count - 1)]
    misses = np.abs((tokens[tries].sum(axis=1) + tokens[slowest]) / count / tokens.mean() - 1)
    return np.append(tries[np.flatnonzero(misses <= max(0.002, misses.min()))[-1]], slowest)
