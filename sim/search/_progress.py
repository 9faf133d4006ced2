"""Shows a search's stage and leader on its progress bar, and says which setups drop out."""

import sys
from collections.abc import Sequence
from typing import Any

from sim.search.halving import Round, Standings
from sim.search.setups import Setup
from sim.search.trials import Trial


class Progress:
    """The bar counts the simulated train steps of one stage."""

    def __init__(self, bar: Any) -> None:
        self._bar = bar

    def begin(self, stage: str, num_steps: int) -> None:
        """Start the bar anew. num_steps: as far as they are known."""
        self._bar.n, self._bar.total = 0, num_steps
        self._bar.set_description_str(stage, refresh=False)

    def show_round(self, rounds: Sequence[Round], number: int, standings: Standings[Setup]) -> None:
        """Name the round that is about to continue, counted from 0, and the leader so far."""
        self._bar.set_description_str(f"round {number + 1} of {len(rounds)}", refresh=False)
        if ranking := standings.ranking():
            self._bar.set_postfix_str(f"leader: {ranking[0]}", refresh=False)

    def on_trial(self, trial: Trial, error: str) -> None:
        """Count a trial that has ended."""
        if error:
            self.say(f"failed: {trial.label}: {error}")
        self._bar.total = max(self._bar.total, self._bar.n + trial.num_steps)
        self._bar.update(trial.num_steps)

    def on_barred(self, trial: Trial, reason: str) -> None:
        """Say why a setup that ran is left out."""
        self.say(f"left out: {trial.label}: {reason}")

    def say(self, line: str) -> None:
        """Print a line above the bar."""
        self._bar.write(line, file=sys.stderr)
