"""Confirms a search's result on held-out seeds, and disqualifies candidates that drop or bias training data."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any, Final

from libra.core.errors import UserError, option
from libra.record.reader import Run
from sim.results.judging import DataDifference, Judgement, distortion, distorts_more, judge
from sim.runner.measuring import Measurement
from sim.searches.batching import together
from sim.searches.measurements import throughput
from sim.searches.trials import Trial, Trials

_FIRST_SEEDS: Final = (2, 3)
"""The numbers of seeds after which a clear verdict ends the confirmation."""
_CLEAR_SHARE: Final = 0.5
"""A gain or loss is clear if both ends of its confidence interval exceed this fraction of its size."""

_ACCEPTING: Final = (option("allow_other_data", True), " accepts that")
_REFUSED: Final = "num_refused_prompts"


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

    def first(self, count: int) -> "Confirmed":
        """Return the results of only the first `count` seeds."""
        return Confirmed(self.source, self.trials[:count], self.measurements[:count])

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
        num_steps: How many of the job's first train steps to simulate, or 0 to estimate the whole job.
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
        """Simulate both setups on more seeds, until their difference is clear, a run fails or no seed is left."""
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


@dataclass(frozen=True, slots=True)
class SameData:
    """A simulation runner that disqualifies candidates that drop or bias more training data than the baseline.

    A trial fails if it rejects more overlong trajectories than the baseline. It also fails if its training
    data is more biased, such as towards short samples, unless `allows_other_data` is set.

    Attributes:
        given: The baseline's label and settings.
        given_trials: The runner for the baseline, if `trials` runs a modified job.
    """

    trials: Trials
    given: tuple[str, dict[str, Any]]
    on_barred: Callable[[Trial, str], None]
    allows_other_data: bool = False
    given_trials: Trials | None = None

    def run(self, trials: Sequence[Trial]) -> list[Measurement]:
        """Simulate the trials, and mark as failed those that drop or bias more training data than the baseline."""
        return [self._checked(*pair) for pair in zip(trials, self.trials.run(trials), strict=True)]

    def exact(self) -> "SameData":
        """Return a copy of the runner that simulates every turn on every replica."""
        return replace(
            self, trials=self.trials.exact(), given_trials=self.given_trials and self.given_trials.exact()
        )

    def _checked(self, trial: Trial, found: Measurement) -> Measurement:
        error = self._check_rejections(trial, found) or self._check_data_bias(trial, found)
        if error is None:
            return found
        self.on_barred(trial, str(error))
        return replace(found, error=str(error), cause=error)

    def _check_rejections(self, trial: Trial, found: Measurement) -> UserError | None:
        if not (refused := found.metrics.get(_REFUSED, 0)):
            return None
        given = self._baseline_measurement(trial)
        if given.error or refused <= given.metrics[_REFUSED]:
            return None
        return UserError(
            f"it refuses {refused:,.0f} trajectories as too long, and the experiment as given "
            f"{given.metrics[_REFUSED]:,.0f}"
        )

    def _check_data_bias(self, trial: Trial, found: Measurement) -> UserError | None:
        if self.allows_other_data or not distortion(found.metrics) > 1:
            return None
        given = self._baseline_measurement(trial)
        if not distorts_more(given.metrics, found.metrics):
            return None
        difference = DataDifference.of([(given.metrics, found.metrics)])
        return UserError(f"against the experiment as given, {difference}", fix=_ACCEPTING)

    def _baseline_measurement(self, like: Trial) -> Measurement:
        (given,) = (self.given_trials or self.trials).run([Trial(*self.given, like.num_steps, like.seed)])
        return given
