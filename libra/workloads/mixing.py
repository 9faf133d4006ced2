"""The opened sources of a mix, and the rule that chooses the source of each prompt.

Of `count` sources, the one at `index` has the group ids `index`, `index + count` and so on. Every policy therefore
sees the same groups under the same ids, and a resumed run knows each source's place.

The simulator and the executor choose sources by the same rule. Under `kept`, the rule steers how many groups of
each source are *live*: fetched, and not yet trained on or dropped. By Little's law, a source needs its share times
the live time that one trained group costs it, which is long if it is slow or often dropped. It needs more while its
trained groups are behind its share. The next prompt comes from the source that is furthest below that number.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final

import numpy as np

from libra.core.ids import Supply
from libra.core.streams import stream
from libra.core.views import ClusterView
from libra.workloads.mix import MixWorkload
from libra.workloads.shaping.groups import group_of
from libra.workloads.table import Chunk, Floats, Ints, WorkloadSource

_PRIOR_FRACTION: Final = 0.5
"""How many trained groups the assumption that all sources are alike counts for, as a fraction of the live ones.

With 3, slow sources start too late, and runs of 40 steps were 4 % slower than under `drawn`. With less, the shares
vary more between batches.
"""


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

    Estimates read it so. A run instead draws from `parts`, as `libra.workloads.mixing` decides.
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


class Mixer:
    """Draws the sources of a run's prompts.

    Args:
        total_groups: The groups that the job trains on, if it starts none beyond them. No source then gets more
            than its share of those, so the last steps make up for any lead.
        trained_before: The groups of each source that earlier attempts of a resumed run have trained on.
    """

    def __init__(
        self,
        mix: MixWorkload,
        view: ClusterView,
        seed: int,
        total_groups: float = inf,
        trained_before: Sequence[int] = (),
    ) -> None:
        self.names = list(mix.sources)
        self._view, self._is_drawn = view, mix.shares == "drawn"
        self._shares = np.array(list(mix.fractions.values()))
        self._quotas = total_groups * self._shares
        self._before = np.array(trained_before or [0] * len(self.names))
        self._rng = stream(seed, "workload.mix", int(self._before.sum()))
        self._live_sums = np.zeros(len(self.names))  # Over all draws so far, which serve as the clock.

    def draws(self, source: str = "") -> Iterator[int]:
        """Yield the source's index for each group of one `FetchPrompts`, which may name the `source`."""
        views = [self._view.sources[name] for name in self.names]
        live, trained, dropped = np.array(
            [(each.num_groups, each.num_groups_trained, each.num_groups_discarded) for each in views],
            dtype=float,
        ).T
        while True:
            if source:
                index = self.names.index(source)
            elif self._is_drawn:
                index = int(self._rng.choice(len(self.names), p=self._shares))
            else:
                index = self._furthest_behind(live, trained, dropped)
            live[index] += 1
            yield index

    def _furthest_behind(self, live: Floats, trained: Floats, dropped: Floats) -> int:
        shares, all_trained = self._shares, self._before + trained
        self._live_sums += live
        prior = _PRIOR_FRACTION * (live.sum() + 1) * shares
        usual = (self._live_sums.sum() + 1) / (trained + prior).sum()
        needed = shares * (self._live_sums + prior * usual) / (trained + prior)
        wanted = (live.sum() + 1) * needed / needed.sum()
        survival = (trained + prior) / (trained + dropped + prior)
        shortfall = wanted - live + (shares * all_trained.sum() - all_trained) / survival
        has_room = all_trained + live + 0.5 <= self._quotas
        return int(np.where(has_room | ~has_room.any(), shortfall, -inf).argmax())


def exhausted_sources(view: ClusterView) -> list[str]:
    """Return a warning for the source of a mix that has run out of prompts, if any has."""
    return [
        f"the source {name} ran out of prompts, and no other takes its place; give it more, or lower its share"
        for name, each in view.sources.items()
        if each.is_exhausted
    ]
