"""Resampling of groups that a policy has requeued with `RequeueGroup`.

A synthetic workload generates new trajectories for the same prompt. A trace has no others, so it replays the
group as recorded.
"""

from collections.abc import Container
from dataclasses import replace

from libra.core.ids import REQUEUE_ID_STEP
from libra.workloads.mix import MixedSource, MixPart
from libra.workloads.opening import NamingSource
from libra.workloads.shaping.groups import group_of
from libra.workloads.shaping.subsampling import RepresentativeSource, ThinnedSource
from libra.workloads.synthetic import SyntheticSource
from libra.workloads.table import Chunk, WorkloadSource


def sample_again(source: WorkloadSource, chunk: Chunk, group_id: int, draw: int) -> Chunk:
    """Return the trajectories of group `group_id` after its `draw`-th requeue, as a separate chunk."""
    if isinstance(source, NamingSource):
        return source.named(sample_again(source.source, chunk, group_id, draw))
    group, own_id = group_of(chunk, group_id), group_id
    if isinstance(source, RepresentativeSource):
        own_id = source.original_id(group_id)
    if isinstance(source, RepresentativeSource | ThinnedSource):
        source = source.trace
    if isinstance(source, MixedSource):
        source = list(source.parts.values())[group_id % len(source.parts)]
    if isinstance(source, MixPart):
        source, own_id = source.source, group_id // source.count
    if isinstance(source, SyntheticSource):
        drawn = group_of(source.redrawn(own_id, draw), own_id)
        kept = ("trajectory_id", "group_id", "prompt_id", "prefix", "data_source")
        group = replace(drawn, **{name: getattr(group, name) for name in kept})
    return replace(group, trajectory_id=group.trajectory_id + draw * REQUEUE_ID_STEP)


class Resampler:
    """A supplier of trajectories for groups that a policy requeues, which counts each group's requeues."""

    def __init__(self, source: WorkloadSource) -> None:
        self._source = source
        self._chunks: dict[int, Chunk] = {}
        self._draws: dict[int, int] = {}
        self._newest: Chunk | None = None

    def keep(self, chunk: Chunk) -> None:
        """Store the source's latest batch of trajectories, so that its groups can be requeued later."""
        self._chunks.update(dict.fromkeys(chunk.group_id.tolist(), chunk))
        self._newest = chunk

    def keep_only(self, group_ids: Container[int]) -> None:
        """Forget the stored groups that are not in `group_ids`.

        The most recently stored batch is kept too, because its groups may not have entered the run yet.
        """
        self._chunks = {
            key: chunk for key, chunk in self._chunks.items() if key in group_ids or chunk is self._newest
        }
        self._draws = {key: draw for key, draw in self._draws.items() if key in self._chunks}

    def again(self, group_id: int) -> Chunk:
        """Count one more requeue of the group, and return the trajectories for its next attempt."""
        draw = self._draws[group_id] = self._draws.get(group_id, 0) + 1
        return sample_again(self._source, self._chunks[group_id], group_id, draw)
