"""Simulates setups on a search's fresh seeds, beside the experiment as given."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any

from libra.record.reader import Run
from sim.search._batching import together
from sim.search.trials import Measurement, Trial, Trials, throughput


@dataclass(frozen=True, slots=True)
class Confirmed:
    """A setup's trial and its measurement on each fresh seed. source: what ran them."""

    source: Trials
    trials: Sequence[Trial]
    measurements: Sequence[Measurement]

    @property
    def error(self) -> str:
        """Why a seed failed, or an empty string."""
        return next((each.error for each in self.measurements if each.error), "")

    @property
    def rates(self) -> list[float]:
        """The throughput on each seed."""
        return [throughput([each]) for each in self.measurements]

    @property
    def rate(self) -> float:
        """The mean of the seeds' throughputs."""
        return fmean(self.rates)

    def mean(self, metric: str) -> float:
        """Return a metric's mean over the seeds."""
        return fmean(each.metrics[metric] for each in self.measurements)

    def record(self) -> Run:
        """Open the run of the first seed."""
        return Run.open(self.source.folder(self.trials[0]))

    def repeated(self, num_steps: int, num_seeds: int) -> "Confirmed":
        """Simulate the setup on its first seeds with another number of steps. This is kept for released callers."""
        trials = [replace(each, num_steps=num_steps) for each in self.trials[:num_seeds]]
        return Confirmed(self.source, trials, self.source.run(trials))


@dataclass(frozen=True, slots=True)
class FreshSeeds:
    """The seeds that no round has used, and the steps of a run on them."""

    seeds: Sequence[int]
    num_steps: int

    def run(
        self, source: Trials, label: str, settings: dict[str, Any], *, records: bool = False
    ) -> Confirmed:
        """Simulate a setup on each seed. records: the first one keeps its tables. Raises UserError."""
        trials = [Trial(label, settings, self.num_steps, seed) for seed in self.seeds]
        recording = source.recording_all() if records else source
        first, others = together(partial(recording.run, trials[:1]), partial(source.run, trials[1:]))
        return Confirmed(source, trials, [*first, *others])

    def again(self, setup: Confirmed) -> Confirmed:
        """Simulate a setup again with these steps, and keep its first seed's tables."""
        first = setup.trials[0]
        return self.run(setup.source, first.label, first.settings, records=True)

    def first(self, count: int) -> "FreshSeeds":
        """Return only the first `count` seeds."""
        return replace(self, seeds=self.seeds[:count])
