"""Prevents a setup from winning a search by doing less work than the baseline."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from libra.core.errors import UserError, option
from sim.results.judging import DataDifference, distortion, distorts_more
from sim.runner.measuring import Measurement
from sim.searches.trials import Trial, Trials

_ACCEPTING: Final = (option("allow_other_data", True), " accepts that")
_REFUSED: Final = "num_refused_prompts"


@dataclass(frozen=True, slots=True)
class SameData:
    """A simulation runner that disqualifies setups that do not train on the baseline's data.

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
        """Simulate the trials, and mark as failed those that do not train on the baseline's data."""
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
