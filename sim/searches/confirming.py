"""Simulates candidate setups and the baseline on held-out seeds to confirm a search's result."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any, Final

from libra.record.reader import Run
from sim.results.judging import Judgement, judge
from sim.runner.measuring import Measurement
from sim.searches.batching import together
from sim.searches.measurements import throughput
from sim.searches.trials import Trial, Trials

_FIRST_SEEDS: Final = (2, 3)
"""The numbers of seeds after which a clear verdict ends the confirmation."""
_CLEAR_SHARE: Final = 0.5
"""A gain is clear if its whole interval is above this fraction of it."""


@dataclass(frozen=True, slots=True)
class Confirmed:
    """One setup's simulation trials and results on held-out seeds.

    Attributes:
        source: The runner that ran the trials.
    """

    source: Trials
    trials: Sequence[Trial]
    measurements: Sequence[Measurement]

    @property
    def error(self) -> str:
        """The error of the first seed that failed, or an empty string."""
        return next((each.error for each in self.measurements if each.error), "")

    @property
    def rates(self) -> list[float]:
        """The trained tokens per second on each seed."""
        return [throughput([each]) for each in self.measurements]

    @property
    def rate(self) -> float:
        """The mean of the seeds' throughputs."""
        return fmean(self.rates)

    def mean(self, metric: str) -> float:
        """Return a metric's mean over the seeds."""
        return fmean(each.metrics[metric] for each in self.measurements)

    def against(self, baseline: "Confirmed", range_percent: tuple[float, float] | None = None) -> Judgement:
        """Judge this setup's throughput against the baseline's, on the seeds that both have."""
        return judge(
            list(zip(baseline.measurements, self.measurements, strict=False)), range_percent=range_percent
        )

    def record(self) -> Run:
        """Open the run record of the first seed."""
        return Run.open(self.source.folder(self.trials[0]))


@dataclass(frozen=True, slots=True)
class FreshSeeds:
    """Held-out seeds that no search round has used, and the train steps to simulate on each.

    Attributes:
        num_steps: The job's first steps, or 0 for an estimate of the whole job.
        may_stop: Whether fewer seeds are used if they give a clear verdict.
        is_costly: Whether a simulation takes so long that the verdict is already checked after one seed.
    """

    seeds: Sequence[int]
    num_steps: int
    may_stop: bool = False
    is_costly: bool = False

    def run(
        self, source: Trials, label: str, settings: dict[str, Any], *, records: bool = False
    ) -> Confirmed:
        """Simulate a setup on each held-out seed, raising UserError if the backend fails.

        Args:
            records: Keep the first seed's full record tables.
        """
        trials = [Trial(label, settings, self.num_steps, seed) for seed in self.seeds]
        recording = source.recording_all() if records else source
        first, others = together(partial(recording.run, trials[:1]), partial(source.run, trials[1:]))
        return Confirmed(source, trials, [*first, *others])

    def first(self, count: int) -> "FreshSeeds":
        """Return a copy with only the first `count` seeds."""
        return replace(self, seeds=self.seeds[:count])

    def at_first(self) -> "FreshSeeds":
        """Return the seeds to simulate before the verdict is first checked."""
        return self.first(1 if self.is_costly else _FIRST_SEEDS[0]) if self.may_stop else self

    def until_clear(self, baseline: Confirmed, other: Confirmed) -> tuple[Confirmed, Confirmed]:
        """Simulate both setups on more seeds, until the difference between them is clear or no seed is left."""
        for count in (*_FIRST_SEEDS, len(self.seeds)):
            if baseline.error or other.error or _is_clear(other.against(baseline)):
                break
            more = self.first(max(count, len(baseline.trials)))
            baseline, other = together(*(partial(more._again, each) for each in (baseline, other)))
        return baseline, other

    def _again(self, setup: Confirmed) -> Confirmed:
        first = setup.trials[0]
        return self.run(setup.source, first.label, first.settings, records=True)


def _is_clear(found: Judgement) -> bool:
    ends = found.statistics["low_percent"], found.statistics["high_percent"]
    return found.verdict == "equal" or all(
        end / found.percent > _CLEAR_SHARE for end in ends if found.percent
    )
