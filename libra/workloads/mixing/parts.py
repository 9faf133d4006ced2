"""The opened sources of a mix, with ids that do not depend on the order in which they are drawn.

Of `count` sources, the one at `index` has the group ids `index`, `index + count` and so on. Every policy therefore
sees the same groups under the same ids, and a resumed run knows each source's place.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace

import numpy as np

from libra.core.ids import Supply
from libra.workloads.mix import MixWorkload
from libra.workloads.shaping.groups import group_of
from libra.workloads.table import Chunk, Ints, WorkloadSource


class MixPart:
    """One source of a mix, as a workload source whose trajectories have the mix's ids and the source's name."""

    supply = Supply.PULL

    def __init__(self, source: WorkloadSource, name: str, index: int, count: int, n_samples: int) -> None:
        self.source, self.name, self.count = source, name, count
        self._index, self._n_samples = index, n_samples

    def next_chunk(self) -> Chunk | None:
        """Return the source's next chunk, or None at its end."""
        chunk = self.source.next_chunk()
        return None if chunk is None else self._renumbered(chunk)

    def _renumbered(self, chunk: Chunk) -> Chunk:
        def chain_id(chain: int) -> int:
            return self._trajectory_id(chain) if chain >= 0 else -1 - self._group_id(-1 - chain)

        return replace(
            chunk,
            trajectory_id=self._trajectory_id(chunk.trajectory_id),
            group_id=self._group_id(chunk.group_id),
            prompt_id=self._group_id(chunk.prompt_id),
            prefix=tuple(tuple((chain_id(chain), tokens) for chain, tokens in each) for each in chunk.prefix),
            data_source=(self.name,) * chunk.num_trajectories,
        )

    def _group_id[IdsT: (int, Ints)](self, own: IdsT) -> IdsT:
        return own * self.count + self._index

    def _trajectory_id[IdsT: (int, Ints)](self, own: IdsT) -> IdsT:
        return self._group_id(own // self._n_samples) * self._n_samples + own % self._n_samples


class MixedSource:
    """A mix as one workload source, whose groups come evenly spaced in their shares, until a source ends.

    Estimates read it so. A run instead draws from `parts`, as `libra.workloads.mixing.rule` decides.
    """

    supply = Supply.PULL

    def __init__(self, config: MixWorkload, parts: Mapping[str, WorkloadSource]) -> None:
        self.config, self.parts = config, parts
        self._groups = self._interleaved()

    def next_chunk(self) -> Chunk | None:
        """Return the next group, or None at the end."""
        return next(self._groups, None)

    def _interleaved(self) -> Iterator[Chunk]:
        sources = [_groups_of(each) for each in self.parts.values()]
        gaps = 1 / np.array(list(self.config.fractions.values()))
        due = gaps / 2
        while (group := next(sources[index := int(due.argmin())], None)) is not None:
            due[index] += gaps[index]
            yield group


def _groups_of(source: WorkloadSource) -> Iterator[Chunk]:
    for chunk in iter(source.next_chunk, None):
        yield from (group_of(chunk, each) for each in dict.fromkeys(chunk.group_id.tolist()))
