"""Fair-share accounting of rollout GPUs: each pipeline's allocation, fair share and accumulated deficit.

Each GPU is divided by weight among the pipelines that currently need rollout GPUs and can run a replica on
it. GPUs in other use, such as training, are excluded. A fair share is capped at one replica per remaining
trajectory, and the excess is not redistributed.

A pipeline's allocation is the GPUs of its waking, serving and draining replicas. Allocation and fair share
count only while the pipeline needs rollout GPUs. They are updated at every change, not sampled.
"""

from collections.abc import Mapping, Sequence
from math import exp
from typing import Final

import numpy as np

from libra.core.value import value
from libra.fleet import events as ev
from libra.fleet.events import Command, GrantGpus
from libra.fleet.pipeline import NO_GPUS, GpuSet, PipelineSpec, gpu_ids
from libra.fleet.view import FleetView, GangState
from libra.workloads.table import Floats

MEMORY_S: Final = 3600.0
"""The time constant with which past GPU deficits decay exponentially, so that fairness is judged over an hour."""

TOLD_EVERY_S: Final = 240.0
"""The interval at which GPU deficits are published. It spans a few time slices of `fair_share`, because
rotation evens out the deficits within one interval.
"""


def next_told_s(now_s: float) -> float:
    """Return the time of the next periodic snapshot of how much GPU time each pipeline is owed."""
    return (now_s // TOLD_EVERY_S + 1.0) * TOLD_EVERY_S


@value
class Rates:
    """The number of rollout GPUs that a pipeline has now, and its fair share.

    Attributes:
        is_open: Whether the pipeline needs rollout GPUs. If not, both counts are 0.
        is_unserved: Whether it needs them but has no serving replica.
        fair_gpus: The fair share.
    """

    is_open: bool = False
    is_unserved: bool = False
    had_gpus: int = 0
    fair_gpus: float = 0.0


CLOSED: Final = Rates()


class FairShareRates:
    """A tracker of how many rollout GPUs each pipeline has in a shared pool, and of its fair share.

    Attributes:
        changed: The counts that the last event changed, by pipeline. A pipeline that has left gets zeros
            (`CLOSED`).
    """

    def __init__(self, view: FleetView) -> None:
        self.changed: dict[str, Rates] = {}
        self._view = view
        self._rates: dict[str, Rates] = {}
        self._regroup()

    def _regroup(self) -> None:
        pipelines = self._view.pipelines
        self._names = list(pipelines)
        self._index = {name: index for index, name in enumerate(pipelines)}
        self._groups, self._weights = _groups([one.spec for one in pipelines.values()])
        self._held = NO_GPUS
        self._unheld = np.array([gpus.bit_count() for gpus in self._groups], dtype=np.float64)
        # Fair shares, before capping at what each pipeline can use.
        self._due: Floats = np.zeros(len(pipelines))
        self._wanted = self._weights * [one.demand.is_open for one in pipelines.values()]
        self._add_up_wanted()

    def _add_up_wanted(self) -> None:
        total = self._wanted.sum(axis=1)
        self._total = np.where(total > 0.0, total, np.inf)

    def observe(self, event: ev.FleetEvent, commands: Sequence[Command]) -> None:
        """Update the current and fair-share GPU counts after the pool has applied an event and issued `commands`."""
        self.changed = {}
        if type(event) in ev.QUIET and not commands:
            return
        name: str = getattr(event, "pipeline_id", "")
        names, pipelines = [name] if name in self._index else [], self._view.pipelines
        shares_differ = isinstance(event, (ev.GpusReleased, ev.RequestCancelled))
        for command in commands:
            names.append(command.pipeline_id)
            shares_differ |= isinstance(command, GrantGpus)
        # Comparing counts suffices, because no event both adds and removes a pipeline.
        if len(pipelines) != len(self._names):
            names, shares_differ = [*self._names, *pipelines], True
            self._regroup()
        elif name in pipelines and (is_open := pipelines[name].demand.is_open) != self._rates[name].is_open:
            self._wanted[:, self._index[name]] = self._weights[:, self._index[name]] * is_open
            self._add_up_wanted()
            shares_differ = True
        if shares_differ:
            names += self._recompute_fair_shares()
        for each in names:
            self._update_rates(each)

    def _update_rates(self, name: str) -> None:
        pipeline, rates = self._view.pipelines.get(name), CLOSED
        if pipeline is None:
            del self._rates[name]
            self.changed[name] = CLOSED
            return
        if pipeline.demand.is_open:
            had = (pipeline.active | pipeline.loading | pipeline.draining).bit_count() * pipeline.tp
            useful = min(len(pipeline.ranks), pipeline.demand.remaining) * pipeline.tp
            rates = Rates(True, not pipeline.active, had, min(self._due.item(self._index[name]), useful))
        if rates != self._rates.get(name):
            self._rates[name] = self.changed[name] = rates

    def _recompute_fair_shares(self) -> list[str]:
        """Recompute each pipeline's fair share of GPUs, and return the pipelines whose share changed."""
        held, is_held = NO_GPUS, GangState.HELD
        for gang in self._view.gangs.values():
            if gang.state is is_held:
                held |= gang.gpus
        changed, self._held = held ^ self._held, held
        for group, gpus in enumerate(self._groups) if changed else ():
            if gpus & changed:
                self._unheld[group] = (gpus & ~held).bit_count()
        before, self._due = self._due, (self._unheld / self._total) @ self._wanted
        return [self._names[index] for index in np.flatnonzero(self._due != before)]


@value
class _Debt:
    """The GPU time that a pipeline is owed for having had less than its fair share.

    Attributes:
        owed_gpu_s: The deficit at time `since_s`.
        lacks_gpus: The fair share minus the GPUs allocated, constant since `since_s`.
    """

    since_s: float = 0.0
    owed_gpu_s: float = 0.0
    lacks_gpus: float = 0.0

    def at(self, now_s: float) -> float:
        """Return the exponentially decayed deficit at `now_s`, in GPU-seconds."""
        kept = exp((self.since_s - now_s) / MEMORY_S)
        return kept * self.owed_gpu_s + (1.0 - kept) * MEMORY_S * self.lacks_gpus


class Deficits:
    """A tracker of each pipeline's deficit: its fair share of GPU-seconds minus what it received.

    Old deficits decay exponentially. The allocator sees only a snapshot, taken every `TOLD_EVERY_S` seconds.
    This keeps a decision independent of its exact timing, its own effects and unrelated pipelines' events.
    """

    def __init__(self, view: FleetView) -> None:
        self.rates = FairShareRates(view)
        self._view = view
        self._debts: dict[str, _Debt] = {}
        self._told: Mapping[str, float] = {}
        self._next_told_s = TOLD_EVERY_S

    def owed_gpu_s(self, now_s: float) -> Mapping[str, float]:
        """Return each pipeline's fair-share deficit in GPU-seconds, as of the last periodic snapshot.

        A surplus is negative. Pipelines that had no deficit or surplus before the snapshot may be omitted.
        """
        if now_s >= self._next_told_s:
            self._next_told_s = next_told_s(now_s)
            self._told = {
                name: debt.at(self._next_told_s - TOLD_EVERY_S) for name, debt in self._debts.items()
            }
        return self._told

    def observe(self, now_s: float, event: ev.FleetEvent, commands: Sequence[Command]) -> None:
        """Update the fair-share deficits after the pool has applied an event and issued `commands`."""
        self.owed_gpu_s(now_s)
        self.rates.observe(event, commands)
        for name, rates in self.rates.changed.items():
            debt, lacks_gpus = self._debts.get(name) or _Debt(), rates.fair_gpus - rates.had_gpus
            if name not in self._view.pipelines:
                self._debts.pop(name, None)
            elif lacks_gpus != debt.lacks_gpus:
                self._debts[name] = _Debt(now_s, debt.at(now_s), lacks_gpus)


def _groups(specs: list[PipelineSpec]) -> tuple[list[GpuSet], Floats]:
    """Group GPUs by the set of pipelines whose rollout can use them.

    Returns:
        The groups' GPUs, and each pipeline's weight in each group as a [groups, pipelines] matrix.
    """
    reached_by: dict[int, int] = {}
    for index, spec in enumerate(specs):
        for gpu in spec.rollout.gpu_ids:
            reached_by[gpu] = reached_by.get(gpu, 0) | 1 << index
    groups: dict[int, GpuSet] = {}
    for gpu, pipelines in reached_by.items():
        groups[pipelines] = groups.get(pipelines, NO_GPUS) | 1 << gpu
    weights = np.zeros((len(groups), len(specs)))
    for row, pipelines in enumerate(groups):
        for index in gpu_ids(pipelines):
            weights[row, index] = specs[index].weight
    return list(groups.values()), weights
