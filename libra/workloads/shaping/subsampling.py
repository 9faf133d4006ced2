"""Selects representative groups for a simulation of only a job's first steps, or of a scaled-down job.

A step's time depends most on its slowest group, and a few random batches often have too many or too few slow
groups. Each block of steps therefore gets groups from evenly spaced quantiles of duration. The groups within a
block are shuffled, so that batches still differ as they do in the job.
"""

from typing import Final

import numpy as np

from libra.core.streams import stream
from libra.workloads.shaping.groups import concat_chunks, recorded_groups, reordered, select_trajectories
from libra.workloads.table import Chunk, Floats, Ints, WorkloadSource

GOLDEN: Final = (5**0.5 - 1) / 2
"""Multiples of this number, modulo 1, cover the unit interval evenly."""
_GROUPS_PER_CHUNK: Final = 64
_TOKEN_S: Final = 0.02
"""A typical time to decode a token, which weighs a trajectory's tokens against its waits."""


def first_groups(source: WorkloadSource, num_groups: int) -> Chunk | None:
    """Read whole chunks until they have at least `num_groups` groups, and concatenate them. None means no data."""
    chunks: list[Chunk] = []
    while num_groups > 0 and (chunk := source.next_chunk()) is not None:
        if chunk.num_trajectories:
            chunks.append(chunk)
            num_groups -= len(np.unique(chunk.group_id))
    return concat_chunks(chunks) if chunks else None


def durations_s(chunk: Chunk) -> Floats:
    """Estimate each trajectory's duration in seconds from its tokens and waits, independently of the hardware."""
    turns_s = _TOKEN_S * chunk.output_tokens + chunk.tool_latency_s
    return chunk.start_latency_s + np.add.reduceat(turns_s, chunk.first_turn[:-1])


class RepresentativeSource:
    """A workload source that yields `first` in blocks stratified by duration, and then the rest of `trace`.

    Args:
        first: The groups that were read from `trace`, numbered from 0.
        block_groups: The number of groups in a block.
    """

    def __init__(self, trace: WorkloadSource, first: Chunk, block_groups: int, seed: int) -> None:
        self.supply, self.trace = trace.supply, trace
        groups = recorded_groups(first.group_id)
        order = _stratified(_ranking(first, groups), block_groups, stream(seed, "workload.strata"))
        self._original_ids = np.unique(first.group_id)[order]
        self._whole = reordered(first, [groups[each] for each in order.tolist()])
        self._groups = recorded_groups(self._whole.group_id)
        self._next = 0

    def next_chunk(self) -> Chunk | None:
        """Return the next chunk of groups, or None at the end."""
        groups = self._groups[self._next : self._next + _GROUPS_PER_CHUNK]
        self._next += len(groups)
        return select_trajectories(self._whole, np.concatenate(groups)) if groups else self.trace.next_chunk()

    def original_id(self, group_id: int) -> int:
        """Return the id that a reordered group originally had in `trace`."""
        return int(self._original_ids[group_id]) if group_id < len(self._original_ids) else group_id


def _ranking(chunk: Chunk, groups: list[list[int]]) -> Ints:
    """Return group indices sorted by their slowest trajectory's duration, with all-equal-reward groups last."""
    rows, starts = np.concatenate(groups), np.cumsum([0, *map(len, groups[:-1])])
    slowest_s, rewards = np.maximum.reduceat(durations_s(chunk)[rows], starts), chunk.reward[rows]
    is_equal = np.maximum.reduceat(rewards, starts) == np.minimum.reduceat(rewards, starts)
    return np.lexsort((slowest_s, is_equal))


def _stratified(ranking: Ints, block_groups: int, rng: np.random.Generator) -> Ints:
    """Deal the ranked groups into blocks like cards, and return them block by block, each shuffled.

    Neighbouring blocks get similar groups. The blocks are therefore ordered by the golden ratio, so that any
    number of first blocks covers the quantiles evenly too.
    """
    num_blocks = max(1, round(len(ranking) / block_groups))
    spread = (rng.random() + np.arange(num_blocks) * GOLDEN) % 1
    blocks = np.argsort(np.argsort(spread))
    return np.concatenate([rng.permutation(ranking[block::num_blocks]) for block in blocks.tolist()])


class ThinnedSource:
    """A workload source that keeps `kept` of every `whole` groups of `trace`, preserving the mean length.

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
    """Pick `count` groups, `slowest` and others at evenly spaced size ranks, whose mean size matches all groups'.

    The picks include groups as large as that mean allows.
    """
    others = np.delete(np.arange(len(tokens)), slowest)
    others = others[np.argsort(tokens[others], kind="stable")]
    reaches = np.linspace(max(0.6, (count - 1) / len(others)), 1, 41)[:, None, None] * len(others)
    offsets = np.linspace(0.05, 0.95, 7)[:, None]
    ranks = (reaches * (np.arange(count - 1) + offsets) / (count - 1)).astype(np.int64)
    tries = others[ranks.reshape(-1, count - 1)]
    misses = np.abs((tokens[tries].sum(axis=1) + tokens[slowest]) / count / tokens.mean() - 1)
    return np.append(tries[np.flatnonzero(misses <= max(0.002, misses.min()))[-1]], slowest)
