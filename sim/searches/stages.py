"""The stages of a search: find the fastest config, explain its gain, and search for alternatives.

The winner and its explanation are each written and printed once known, so a later interrupt does not lose them.
"""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.job.findings.margins import NUM_SEEDS
from libra.job.loading.profiles import PROFILE
from libra.job.runnable.rules import setup_obstacles
from sim.results.judging import NEGLIGIBLE_PERCENT, copies_warning, seeds_are_copies
from sim.searches.batching import together
from sim.searches.changes import changes_of
from sim.searches.choices import Choice, Chooser, Scope
from sim.searches.confirming import Confirmed, FreshSeeds, SameData
from sim.searches.cost_range import GainRange, gain_range
from sim.searches.files import write_result, write_setup
from sim.searches.halving import Round
from sim.searches.launching import training_sentence
from sim.searches.progress import Progress
from sim.searches.racing import Race, Raced
from sim.searches.report import baseline_name, confirm, described_winner, overview_of
from sim.searches.result import BEST_FILE
from sim.searches.setups import AS_GIVEN, GivenSetup, Setup, given_setup, is_static
from sim.searches.space import Space
from sim.searches.text import closing_lines, reason_lines, search_warning_lines, winner_lines
from sim.searches.trials import Trials

_USUAL_EXPLAINING_RUNS: Final = 50
_MOST_CHOICE_SEEDS: Final = 3
_NO_RANGE: Final = "its interval covers only seeds, because a run with a raised cost failed"

TRAINABLE_FILE: Final = "trainable.yaml"


@dataclass(slots=True)
class Found:
    """The results that a search's stages have accumulated so far.

    Attributes:
        given: The baseline's results on held-out seeds.
        content: The `confirmation` entry of `search.json`.
        across: The uncertainty range of the winner's gain, if any.
    """

    raced: Raced
    given: Confirmed
    winner: Choice
    content: dict[str, Any] = field(default_factory=dict[str, Any])
    across: GainRange | None = None


@dataclass(frozen=True, slots=True)
class Stages:
    """The stages of one search, as methods to call in definition order. Each may raise UserError."""

    directory: Path
    space: Space
    scope: Scope
    rounds: Sequence[Round]
    fresh: FreshSeeds
    progress: Progress

    def find_winner(self, ranking: Trials, notes: Sequence[str], *, allows_other_data: bool) -> Found:
        """Rank the candidates, confirm the best on held-out seeds, and write the winner's experiment file.

        Without a confirmed gain, the user's own config wins, unless it fails or `--static` rules it out.

        Args:
            ranking: The trial runner for the ranking rounds.
            notes: The notes already printed.
        """
        space, whole, first = self.space, ranking.exact(), self.fresh.at_first()
        checked = SameData(ranking, (AS_GIVEN, {}), self.progress.on_barred, allows_other_data)
        race = Race(space, self.rounds, first, self.progress)
        # The exact runs take longest. In one batch, they keep the other workers waiting only once.
        given, raced = together(
            partial(first.run, whole, AS_GIVEN, {}, records=True),
            partial(race.confirmed, checked, race.ranked(checked)),
        )
        given, leader = self.fresh.until_clear(given, raced.confirmed)
        raced = raced._replace(confirmed=leader)
        found = Found(raced, given, self._winner(raced, given))
        setup, best = found.winner.setup, found.winner.confirmed
        described = described_winner(
            space, raced.standings, setup, given.measurements, best.measurements, notes
        )
        found.content = described | self._compared(found)
        found.content |= {
            "seeds": [each.seed for each in best.trials],
            "num_steps": self.rounds[-1].num_steps,
            "merged_turns": raced.checked.trials.merged_turns,
            "scale": raced.checked.trials.scale,
            "cells": {each.trials[0].label: whole.folder(each.trials[0]).name for each in (given, best)},
            "changes": [],
            "trainable": "",
            "launch": _launch_of(space, setup, None),
            **overview_of(given, [found.winner], None, []),
        }
        write_setup(self.directory / BEST_FILE, space, setup)
        self._write(found, is_interrupted=True, has_verdict=False)
        self.progress.print_lines(search_warning_lines(found.content))
        self.progress.print_lines(winner_lines(str(setup), found.content), file=sys.stdout)
        return found

    def explain(self, found: Found) -> None:
        """Analyze the causes and uncertainty of the winner's gain, and find the best trainable setup.

        A setup is trainable if the real executor supports it.
        """
        space, given, (setup, best) = self.space, found.given, (found.winner.setup, found.winner.confirmed)
        rough = found.raced.checked.trials
        ranking = list(dict.fromkeys([setup, *found.raced.standings.ranking()]))
        has_gain = not given.error and best.rates != given.rates
        fresh = self._seeds_of(found)
        few = (fresh if self.fresh.may_stop else self.fresh).first(NUM_SEEDS)
        few = replace(few, num_steps=self.rounds[1].num_steps)
        ranking_runs = replace(fresh, num_steps=self.rounds[-1].num_steps)
        self.progress.begin("explaining the gain", _USUAL_EXPLAINING_RUNS * few.num_steps, is_logged=False)
        changes, found.across, (trainable, on_training) = together(
            lambda: changes_of(space, setup, given, best, ranking_runs, rough) if has_gain else [],
            lambda: gain_range(given, best, rough, few) if has_gain else None,
            partial(_first_trainable, space, ranking, best.source, fresh.first(1)),
        )
        if trainable is not None:
            write_setup(self.directory / TRAINABLE_FILE, space, trainable)
        found.content |= self._compared(found) | overview_of(given, [found.winner], found.across, [])
        found.content |= {
            "changes": [asdict(each) for each in changes],
            "trainable": on_training,
            "launch": _launch_of(space, setup, trainable),
        }
        if found.content.get("verdict", "equal") != "equal":
            found.content |= _range_content(found.across)
        self._write(found, is_interrupted=True)
        self.progress.print_lines(reason_lines(found.content), file=sys.stdout)

    def choose(self, found: Found) -> None:
        """Search for alternatives to the winning setup, and write their experiment files."""
        given, winner, fresh = found.given, found.winner, self._seeds_of(found)
        chooser = Chooser(found.raced.checked, self.scope, self.rounds, fresh, self.progress)
        on_same_seeds = replace(winner, confirmed=winner.confirmed.first(len(fresh.seeds)))
        others = chooser.choices(on_same_seeds, found.raced.standings)
        for choice in others:
            write_setup(self.directory / choice.file, choice.space, choice.setup)
        found.content |= overview_of(given, [winner, *others], found.across, chooser.notes)

    def finish(self, found: Found) -> None:
        """Mark the result as complete, and print the alternatives and the launch command."""
        self._write(found, is_interrupted=False)
        self.progress.print_lines(closing_lines(found.content, self.directory), file=sys.stdout)

    def _seeds_of(self, found: Found) -> FreshSeeds:
        """Return the winner's held-out seeds, at most `_MOST_CHOICE_SEEDS` unless the user set their number."""
        count = len(found.winner.confirmed.trials)
        return self.fresh.first(min(count, _MOST_CHOICE_SEEDS) if self.fresh.may_stop else count)

    def _winner(self, raced: Raced, given: Confirmed) -> Choice:
        setup, best = raced.standings.ranking()[0], raced.confirmed
        # A static search must return a setup without optimizations, so an experiment that has some cannot win.
        may_win = not given.error and (not self.scope.static or is_static(self.space.given, self.scope.keep))
        if may_win and (best.error or not best.against(given).is_gain):
            setup, best = given_setup(self.space.given), given
        if error := next((each.cause or each.error for each in best.measurements if each.error), ""):
            raise UserError((f"the winner ({setup}) failed on a fresh seed: ", error))
        return Choice("winner", BEST_FILE, self.space, setup, best)

    def _compared(self, found: Found) -> dict[str, Any]:
        """Compare the winner with the baseline, allowing for the gain's uncertainty range if known."""
        given, best, baseline = found.given, found.winner.confirmed, baseline_name(self.space)
        pairs = [(a.metrics, b.metrics) for a, b in zip(given.measurements, best.measurements, strict=False)]
        copies = copies_warning(self.space.given.experiment.workload) if seeds_are_copies(pairs) else ""
        content = confirm(baseline, given, best, found.across, copies)
        if isinstance(found.winner.setup, GivenSetup):
            content["gain"] = content["comparison"] = _no_gain_message(found, baseline)
        elif best.rate < given.rate:
            content["gain"] += f", which has mechanisms; keep {baseline} unless you need a static setup"
        return content

    def _write(self, found: Found, *, is_interrupted: bool, has_verdict: bool = True) -> None:
        content = found.content | {"dropouts": self.progress.dropouts}
        if not has_verdict:
            content = {key: value for key, value in content.items() if key != "verdict"}
            content["comparison"] = content["gain"]
            content["choices"] = [row | {"verdict": ""} for row in content["choices"]]
        if is_interrupted:
            content["is_interrupted"] = True
        write_result(self.directory, self.space, found.raced.standings, content, found.winner.setup)


def _no_gain_message(found: Found, baseline: str) -> str:
    standings, leader, _ = found.raced
    change = 100 * (leader.rate / found.given.rate - 1)
    nearest = "failed on a fresh seed" if leader.error else f"has {change:+z.1f} %"
    if not leader.error and change > NEGLIGIBLE_PERCENT:
        nearest += ", which its seeds do not confirm"
    count = len(standings.measured)
    others = f"the best of {count} setup{'s' * (count > 1)} {nearest}"
    return f"no gain: nothing beats {baseline}, so keep it; {others}"


def _range_content(across: GainRange | None) -> dict[str, Any]:
    if across is None:
        return {"range": _NO_RANGE, "across_costs": f"{_NO_RANGE.capitalize()}."}
    return {
        "range": across.brief(),
        "across_costs": str(across.costs),
        "across_workloads": across.across_workloads(),
        "cost_range": across.content(),
    }


def _first_trainable(
    space: Space, ranking: Sequence[Setup], trials: Trials, fresh: FreshSeeds
) -> tuple[Setup | None, str]:
    """Find the best setup that the real executor supports, if it does not support the winner.

    Returns the setup, or None, and a message for the user. The result is `(None, "")` if the winner
    (`ranking[0]`) is supported, or if the job models another framework's costs.
    """
    obstacle = _obstacle(space, ranking[0])
    if obstacle is None or obstacle.key == PROFILE:
        return None, ""
    for setup in _with_direct_sync(ranking):
        if not space.allows(setup) or _obstacle(space, setup) is not None:
            continue
        confirmed = fresh.run(trials, str(setup), space.settings(setup))
        if not confirmed.error:
            best = f"{TRAINABLE_FILE}, with {confirmed.rate:,.0f} tokens/s: {setup}"
            return setup, f"the best that the executor can train is {best}"
    # Changing the sync mode did not help, so report the obstacle that remains after that change.
    obstacle = _obstacle(space, next(_with_direct_sync(ranking))) or obstacle
    return None, f"the executor can train none of these setups: {obstacle}"


def _launch_of(space: Space, winner: Setup, trainable: Setup | None) -> dict[str, str]:
    """Return instructions for running the result of a config search.

    They say how to train with `trainable` if given, and otherwise with `winner`. If the job has no
    `executor.model_path`, or the executor can train neither, they say how to simulate `winner` instead.

    Args:
        winner: The best config that the search found.
        trainable: The best config that Libra's executor can train, if it cannot train `winner`.

    Returns:
        A dict with `file`, the experiment file's name, and `sentence`, the text with `{}` for the file's
        path. The path is filled in later, because the user may move the search's directory.
    """
    given, simulating = space.given, "To simulate the winner, run `libra run {}`."
    if not given.executor.model_path:
        return {"sentence": f"{simulating} Training needs executor.model_path and tasks.", "file": BEST_FILE}
    if trainable is not None:
        sentence = training_sentence(given, "the best setup that the executor can")
        return {"sentence": sentence, "file": TRAINABLE_FILE}
    if _obstacle(space, winner) is not None:
        return {"sentence": f"{simulating} The executor cannot train it.", "file": BEST_FILE}
    return {"sentence": training_sentence(given, "the winner"), "file": BEST_FILE}


def _with_direct_sync(ranking: Sequence[Setup]) -> Iterator[Setup]:
    """Yield the setups with host weight sync replaced by direct, which barely affects their ranking."""
    for setup in ranking:
        yield replace(setup, sync="direct") if setup.sync == "host" else setup


def _obstacle(space: Space, setup: Setup) -> UserError | None:
    """Return the error with which the executor would reject the setup, or None.

    This assumes Libra's own trainer, and that a model and tasks will be provided.
    """
    settings = space.settings(setup) | {"trainer.implementation": "libra"}
    try:
        resolved = space.resolved_with(settings)
    except UserError as error:
        return error
    return next(iter(setup_obstacles(resolved)), None)
