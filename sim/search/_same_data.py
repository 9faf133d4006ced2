"""Keeps a search from winning with a setup that distorts the training data more than the experiment as given."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from libra.core._parts import option
from libra.core.errors import UserError
from sim.results._verdicts import DataDifference, distortion, distorts_more
from sim.search.trials import Measurement, Trial, Trials

_ACCEPTING: Final = (option("allow_other_data", True), " accepts that")


@dataclass(frozen=True, slots=True)
class SameData:
    """Runs trials, and fails those that train on other data. given: the label and settings of the experiment."""

    trials: Trials
    given: tuple[str, dict[str, Any]]
    on_barred: Callable[[Trial, str], None]

    def run(self, trials: Sequence[Trial]) -> list[Measurement]:
        """See `Trials.run`."""
        return [self._checked(*pair) for pair in zip(trials, self.trials.run(trials), strict=True)]

    def _checked(self, trial: Trial, found: Measurement) -> Measurement:
        if not distortion(found.metrics) > 1:
            return found
        (given,) = self.trials.run([Trial(*self.given, trial.num_steps, trial.seed)])
        if not distorts_more(given.metrics, found.metrics):
            return found
        difference = DataDifference.of([(given.metrics, found.metrics)])
        error = UserError(f"against the experiment as given, {difference}", fix=_ACCEPTING)
        self.on_barred(trial, str(error))
        return replace(found, error=str(error), cause=error)
