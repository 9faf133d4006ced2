"""The choice of each prompt's data source in a job that has several, by one rule for the simulator and the executor.

With `shares: kept`, the rule steers how many groups of each source are *live*: fetched, and not yet trained on or
dropped. By Little's law, a source's target is its share times the live time per trained group, which is long if the
source is slow or often dropped. The target rises while the source lags its share of trained groups. The next prompt
comes from the source furthest below target.

A source whose groups are all dropped, as by dynamic sampling once it is solved, becomes *idle*. The others take its
share, and it is only tried now and then, until it yields a group again.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from math import inf
from typing import Final

import numpy as np
from numpy.typing import NDArray

from libra.core.signal_gap import SignalGap
from libra.core.streams import stream
from libra.core.views import ClusterView
from libra.workloads.mix import MixWorkload
from libra.workloads.table import Floats

_PRIOR_FRACTION: Final = 0.5
"""How many trained groups the assumption that all sources are alike counts for, as a fraction of the live ones.

With 3, slow sources start too late, and runs of 40 steps were 4 % slower than under `drawn`. With less, the shares
vary more between batches.
"""
_IDLE_GROUPS: Final = 200
"""The fewest dropped groups in a row that make a source idle."""
_TRIED_FRACTION: Final = 0.1
"""The part of its share with which an idle source is still tried."""


class Mixer:
    """Chooses the data source of each prompt in a run, so that the sources get their configured shares.

    Args:
        total_groups: The number of groups that the job trains on, or infinity if it may start more. No source gets
            more than its share of these, so the last steps correct any imbalance.
        trained_before: The groups of each source that earlier attempts of a resumed run have trained on.

    Attributes:
        warn: Called with a warning when a source first becomes idle.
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
        self.warn: Callable[[str], object] = lambda text: None
        self._view, self._is_drawn = view, mix.shares == "drawn"
        self._shares = np.array(list(mix.fractions.values()))
        self._quotas = total_groups * self._shares
        self._before = np.array(trained_before or [0] * len(self.names), dtype=float)
        self._rng = stream(seed, "workload.mix", int(self._before.sum()))
        self._live_sums = np.zeros(len(self.names))  # Over all draws so far, which serve as the clock.
        self._gaps = [SignalGap(_IDLE_GROUPS) for _ in self.names]
        self._counted = [(0, 0)] * len(self.names)
        self._tries_due = np.zeros(len(self.names))
        self._named: set[str] = set()

    def draws(self, source: str = "") -> Iterator[int]:
        """Yield a data source index for each group that one `FetchPrompts` requests. `source` forces the choice."""
        views = [self._view.sources[name] for name in self.names]
        live, trained, dropped = np.array(
            [(each.num_groups, each.num_groups_trained, each.num_groups_discarded) for each in views],
            dtype=float,
        ).T
        is_idle = self._idle_sources()
        if is_idle.any() and not is_idle.all():
            self._forgive(is_idle, trained)
        while True:
            index = self.names.index(source) if source else self._choose(is_idle, live, trained, dropped)
            live[index] += 1
            yield index

    def _choose(self, is_idle: NDArray[np.bool_], live: Floats, trained: Floats, dropped: Floats) -> int:
        if is_idle.all():  # The run ends once there is enough evidence about each of them.
            return int((live + [each.num_groups for each in self._gaps]).argmin())
        self._tries_due += _TRIED_FRACTION * self._shares * is_idle
        if self._tries_due[index := int(self._tries_due.argmax())] >= 1:
            self._tries_due[index] -= 1
            return index
        if self._is_drawn:
            shares = self._shares * ~is_idle / (1 - self._shares[is_idle].sum())
            return int(self._rng.choice(len(self.names), p=shares))
        return self._furthest_behind(is_idle, live, trained, dropped)

    def _furthest_behind(
        self, is_idle: NDArray[np.bool_], live: Floats, trained: Floats, dropped: Floats
    ) -> int:
        shares, all_trained = self._shares, self._before + trained
        self._live_sums += live * ~is_idle
        prior = _PRIOR_FRACTION * (live.sum() + 1) * shares
        usual = (self._live_sums.sum() + 1) / (trained + prior).sum()
        needed = shares * (self._live_sums + prior * usual) / (trained + prior) * ~is_idle
        wanted = (live.sum() + 1) * needed / needed.sum()
        survival = (trained + prior) / (trained + dropped + prior)
        shortfall = wanted - live + (shares * all_trained.sum() - all_trained) / survival
        has_room = (all_trained + live + 0.5 <= self._quotas) & ~is_idle
        return int(np.where(has_room if has_room.any() else ~is_idle, shortfall, -inf).argmax())

    def _idle_sources(self) -> NDArray[np.bool_]:
        """Count the groups that have been kept or dropped since the last call, and return which sources are idle."""
        waiting: Counter[str] | None = None
        for index, (name, gap) in enumerate(zip(self.names, self._gaps, strict=True)):
            source, (kept_before, dropped_before) = self._view.sources[name], self._counted[index]
            gap.add(source.num_groups_discarded - dropped_before, 0)
            kept = source.num_groups_trained
            if gap.num_groups >= _IDLE_GROUPS:  # Groups that wait for the trainer take longer to count.
                waiting = waiting or Counter(each.data_source for each in self._view.complete_groups.values())
                kept += waiting[name]
            num_new = max(0, kept - kept_before)
            gap.add(num_new, num_new)
            self._counted[index] = kept_before + num_new, source.num_groups_discarded
            if gap.is_over and name not in self._named:
                self._named.add(name)
                self.warn(
                    f"the source {name} yielded no usable group in {gap.num_groups:,}, so the others take its share; "
                    "it is still tried now and then"
                )
        return np.array([each.is_over for each in self._gaps])

    def _forgive(self, is_idle: NDArray[np.bool_], trained: Floats) -> None:
        """Count the idle sources as having had their shares, so that they need not catch up afterwards."""
        total = (self._before + trained)[~is_idle].sum() / self._shares[~is_idle].sum()
        self._before = np.where(is_idle, self._shares * total - trained, self._before)
