"""Reports a search's stage, leading setup and dropped setups, on a progress bar or in a log."""

import sys
from collections.abc import Sequence
from time import monotonic  # noqa: TID251 - only for the lines in a log
from typing import Any, Final

from sim.searches.halving import Round, Standings
from sim.searches.setups import Setup
from sim.searches.trials import Trial

_LOG_PERIOD_S: Final = 60.0


class Progress:
    """A progress display that counts the simulated train steps of the current search stage.

    If the bar is disabled, as in a log, lines are printed instead: when some stages start, and about once a minute.

    Args:
        estimate_steps: The train steps to count for a trial that estimates the whole job, and so has no step count.

    Attributes:
        dropouts: A line for each setup that failed or was excluded. Only the first of each kind is printed.
    """

    def __init__(self, bar: Any, estimate_steps: int) -> None:
        self._bar, self._estimate_steps = bar, estimate_steps
        self._stage = self._leader = ""
        self._num_steps = self._num_done = 0
        self._began_s = self._logged_s = monotonic()
        self.dropouts: list[str] = []
        self._shown_kinds: set[str] = set()

    def begin(self, stage: str, num_steps: int, *, is_logged: bool = True) -> None:
        """Start a new stage and reset the step count.

        Args:
            num_steps: The estimated number of simulated steps in the stage.
            is_logged: Whether to print the stage's name at once if the bar is disabled.
        """
        self._stage, self._leader, self._num_steps, self._num_done = stage, "", num_steps, 0
        self._bar.n, self._bar.total = 0, num_steps
        self._bar.set_description_str(stage, refresh=False)
        if is_logged:
            self._log(stage)

    def show_round(self, rounds: Sequence[Round], number: int, standings: Standings[Setup]) -> None:
        """Display the current round (`number` counts from 0) and the best setup so far."""
        self._stage = f"round {number + 1} of {len(rounds)}"
        self._bar.set_description_str(self._stage, refresh=False)
        if ranking := standings.ranking():
            self._leader = f"leader: {ranking[0]}"
            self._bar.set_postfix_str(self._leader, refresh=False)

    def on_trial(self, trial: Trial, error: str) -> None:
        """Advance the progress by a finished trial, and record its error, if any."""
        if error:
            self._drop("failed", trial, error)
        num_steps = trial.num_steps or self._estimate_steps
        self._num_done += num_steps
        self._bar.total = self._num_steps = max(self._num_steps, self._num_done)
        self._bar.update(num_steps)
        if monotonic() - self._logged_s >= _LOG_PERIOD_S:
            count = f"{self._num_done:,} of about {self._num_steps:,} simulated steps"
            self._log("; ".join(filter(None, (f"{self._stage}, {count}", self._leader))))

    def on_barred(self, trial: Trial, reason: str) -> None:
        """Record why a simulated setup was excluded from the ranking."""
        self._drop("left out", trial, reason)

    def say(self, line: str) -> None:
        """Print a line above the bar, to standard error."""
        self.print_lines([line])

    def print_lines(self, lines: Sequence[str], file: Any = None) -> None:
        """Print lines above the bar and flush, by default to standard error."""
        file = file or sys.stderr
        for line in lines:
            self._bar.write(line, file=file)
        file.flush()

    def _drop(self, kind: str, trial: Trial, reason: str) -> None:
        line = f"{kind}: {trial.label}: {reason}"
        if kind not in self._shown_kinds:
            self._shown_kinds.add(kind)
            self.say(f"{line} (the report lists any others)")
        if line not in self.dropouts:
            self.dropouts.append(line)

    def _log(self, text: str) -> None:
        self._logged_s = monotonic()
        if self._bar.disable:
            self.say(f"progress: after {duration(self._logged_s - self._began_s)}, {text}")


def duration(seconds: float) -> str:
    """Format a duration, such as `40 s`, `12 min` or `2.5 h`."""
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"
