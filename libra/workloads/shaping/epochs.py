"""Replays a trace over several epochs, truncated to the workload's token limits."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np

from libra.core.findings import Finding
from libra.core.streams import stream
from libra.workloads.shaping.groups import SampledSource
from libra.workloads.shaping.limits import EpisodeLimits, Limits, chunks_of, truncated
from libra.workloads.table import Chunk, WorkloadSource


@dataclass(frozen=True, slots=True)
class Epochs:
    """How many times a trace is replayed, and in which order.

    Attributes:
        count: The number of epochs that the user has set. They are passes over the same prompts.
        needed_groups: A trace with fewer groups is repeated until it has supplied `most_groups`. It then represents
            a larger dataset, so each repeat has new prompt ids.
        seed: The seed for the order of later epochs, or None to repeat the first epoch's order.
    """

    count: int = 1
    needed_groups: int = 0
    most_groups: int = 0
    seed: int | None = None


class LimitedSource:
    """A workload source that replays a trace for its epochs, truncated to the token limits.

    Each epoch has new trajectory and group ids, and shares no prefixes with other epochs. The gap between two
    epochs is the trace's mean inter-arrival time.

    Attributes:
        trace: The underlying source, which must not have been read yet.
        epoch_size: The number of trajectories per epoch, or None until the second epoch begins.
    """

    def __init__(
        self,
        trace: WorkloadSource,
        limits: Limits,
        findings: list[Finding],
        episode: EpisodeLimits | None = None,
        epochs: Epochs | None = None,
    ) -> None:
        self.supply = trace.supply
        self.trace = trace
        self.limits = limits
        self.episode = episode
        self.findings = findings
        self.epoch_size: int | None = None
        self._chunks = self._play(epochs or Epochs())

    def next_chunk(self) -> Chunk | None:
        """Return the next chunk of trajectories, or None after the last epoch."""
        return next(self._chunks, None)

    def _play(self, epochs: Epochs) -> Iterator[Chunk]:
        num_ids = num_groups = num_prompts = count = 0
        first_s, last_s = np.inf, 0.0
        for chunk in chunks_of(self.trace):
            if chunk.num_trajectories:
                count += chunk.num_trajectories
                num_ids = max(num_ids, int(chunk.trajectory_id.max()) + 1)
                num_groups = max(num_groups, int(chunk.group_id.max()) + 1)
                num_prompts = max(num_prompts, int(chunk.prompt_id.max()) + 1)
                first_s, last_s = min(first_s, chunk.arrival_s.min()), max(last_s, chunk.arrival_s.max())
            yield truncated(chunk, self.limits, self.episode)
        if not count:
            return
        period_s = float(last_s - first_s) * count / max(1, count - 1)
        num_epochs, new_prompts = epochs.count, 0
        if num_groups < epochs.needed_groups:
            num_epochs, new_prompts = -(-epochs.most_groups // num_groups), num_prompts
        for epoch in range(1, num_epochs):
            self.epoch_size = count
            source = self.trace
            if epochs.seed is not None:
                source = SampledSource(source, stream(epochs.seed, "workload.order", epoch), [])
            for chunk in chunks_of(source):
                shifted = _shifted(chunk, epoch * num_ids, epoch * num_groups, epoch * period_s)
                shifted = replace(shifted, prompt_id=chunk.prompt_id + epoch * new_prompts)
                yield truncated(shifted, self.limits, self.episode)


def _shifted(chunk: Chunk, ids: int, groups: int, seconds: float) -> Chunk:
    return replace(
        chunk,
        trajectory_id=chunk.trajectory_id + ids,
        group_id=chunk.group_id + groups,
        arrival_s=chunk.arrival_s + seconds,
        prefix=tuple(
            tuple((chain - groups if chain < 0 else chain + ids, tokens) for chain, tokens in prefix)
            for prefix in chunk.prefix
        ),
    )
