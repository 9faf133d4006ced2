"""Finds the fastest setup of an experiment and the choices beside it, confirms them, and writes them."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from math import ceil
from numbers import Integral
from pathlib import Path
from typing import Any, Final

from libra.config._completion.table import fewest_steps
from libra.config._findings.uncertain_costs import NUM_SEEDS
from libra.config._sources.arguments import say
from libra.config.document import Document
from libra.config.planning import workload_sizes
from libra.config.policies._snapshots import move_to_files
from libra.core._parts import option
from libra.core.errors import UserError
from sim.results._cost_range import CostRange
from sim.results._progress import progress_bar
from sim.search._changes import Change, changes_of
from sim.search._choice_rows import overview_of
from sim.search._choices import CHOICE_FILES, Choice, Chooser
from sim.search._confirming import Confirmed, FreshSeeds
from sim.search._cost_range import range_of_gain
from sim.search._files import check_outputs, write_result, write_setup
from sim.search._notes import search_notes
from sim.search._progress import Progress
from sim.search._report import report
from sim.search._result import BEST_FILE, TRIALS, SearchResult
from sim.search._same_data import SameData
from sim.search._simplest import prefer_simplest
from sim.search._tables import closing_lines
from sim.search._trainable import TRAINABLE_FILE, best_trainable, launch_of
from sim.search._variants import Scope
from sim.search.halving import DEFAULT_STEPS, Round, Standings, fresh_seeds, rounds_of, search
from sim.search.setups import Setup, same_trajectories
from sim.search.space import Space
from sim.search.trials import ONLY_ARM, Trials, opened_trials
from sim.sweeps._choices import Begun
from sim.sweeps.execute import Backend
from sim.sweeps.grid import sweep_name
from sim.sweeps.inputs import Inputs

_AS_GIVEN: Final = "as given"
_STEADY_STEPS: Final = 12
"""In fewer steps, the wait for the first batch hides much of what work ahead gains."""
_AFFORDABLE_TURNS: Final = 30_000
_MOST: Final = {"candidates": 10_000, "seeds": 1_000}


@dataclass(frozen=True, slots=True)
class SearchOptions:
    """The options of the command, by their names."""

    out: Path | None
    candidates: int
    steps: int | None
    seeds: int
    keep: Sequence[str]
    static: bool
    fp8: bool
    fresh: bool
    allow_code_change: bool
    allow_other_data: bool
    choices: bool = True


def space_of(document: Document, args: SearchOptions) -> Space:
    """Check the options, and return the setups that they leave to search. Raises UserError."""
    document.tree.pop("sweep", None)
    _check_numbers(args)
    return Space(document, keep=args.keep, static=args.static, fp8=args.fp8)


def begun_search(document: Document, args: SearchOptions) -> Begun:
    """Return how the search that these options resume completed its experiment."""
    return (
        Begun() if args.fresh else Begun.read(_folder_of(document, args) / TRIALS, _without_sweep(document))
    )


def prepared_search(document: Document, args: SearchOptions) -> tuple[Document, Space]:
    """Return the experiment by which the search's folder is known, and the setups of its job. Raises UserError."""
    begun = begun_search(document, args)
    original = begun.identified(_without_sweep(document), frees_trainer=True)
    completed = original.copy()
    notes = begun.complete_arm(ONLY_ARM, completed, frees_trainer=True)
    space = space_of(completed, args)
    say(notes)
    return original, space


def _without_sweep(document: Document) -> Document:
    document = document.copy()
    document.tree.pop("sweep", None)
    return document


def _folder_of(document: Document, args: SearchOptions) -> Path:
    return args.out or Path("runs") / f"{sweep_name(_without_sweep(document))}-search"


def run_search(
    original: Document, space: Space, args: SearchOptions, backend: Callable[[Inputs], Backend]
) -> SearchResult:
    """Search, confirm, print and write. original: the experiment as it was given. Raises UserError."""
    experiment, directory = space.given.experiment, _folder_of(original, args)
    files = (BEST_FILE, TRAINABLE_FILE, *(CHOICE_FILES if args.choices else ()))
    check_outputs(directory, Path(original.source), files)
    num_steps = args.steps or _default_steps(space)
    rounds = rounds_of(args.candidates, num_steps, ceil(experiment.batches_ahead), experiment.seed)
    fresh = FreshSeeds(fresh_seeds(rounds, args.seeds), num_steps)
    notes = search_notes(space)  # every mistake shows before anything is written
    space.first(1)
    backend(Inputs.of([space.given]))
    move_to_files(original.copy(), directory, by_hash=True)
    for note in notes:
        print(f"note: {note}", file=sys.stderr)
    with progress_bar("step", total=0) as bar:
        progress = Progress(bar)
        with opened_trials(
            directory / TRIALS,
            space.document,
            space.given,
            backend,
            known_by=original,
            fresh=args.fresh,
            allow_code_change=args.allow_code_change,
            on_trial=progress.on_trial,
            warn=lambda warning: progress.say(f"warning: {warning}"),
        ) as trials:
            found = _simulate(space, trials, args, rounds, fresh, progress)
    return _finish(directory, found, fresh, notes)


def _default_steps(space: Space) -> int:
    """A step of an agent has thousands of turns, so its runs get fewer steps."""
    experiment = space.given.experiment
    turns = experiment.batch_size * float(workload_sizes(space.given).num_turns.mean())
    fewest = max(_STEADY_STEPS, fewest_steps(ceil(experiment.batches_ahead)))
    return min(space.trial_steps, DEFAULT_STEPS, max(fewest, int(_AFFORDABLE_TURNS / turns)))


@dataclass(frozen=True, slots=True)
class _Found:
    """across: the range of the winner's gain. trainable: see `best_trainable`. overview: see `overview_of`."""

    standings: Standings[Setup]
    given: Confirmed
    winner: Choice
    across: CostRange | None
    changes: Sequence[Change]
    trainable: tuple[Setup | None, str]
    others: Sequence[Choice]
    overview: dict[str, Any]


def _simulate(
    space: Space,
    trials: Trials,
    args: SearchOptions,
    rounds: Sequence[Round],
    fresh: FreshSeeds,
    progress: Progress,
) -> _Found:
    as_given = same_trajectories(space.given)
    checked = SameData(trials, (_AS_GIVEN, as_given), progress.on_barred, args.allow_other_data)
    progress.begin("", sum(each.num_setups * each.num_steps for each in rounds))
    standings = search(space, checked, rounds, on_batch=partial(progress.show_round, rounds))
    prefer_simplest(space, checked, standings, rounds)
    setup = standings.ranking()[0]

    progress.begin("confirming", 2 * len(fresh.seeds) * fresh.num_steps)
    given = fresh.run(trials, _AS_GIVEN, as_given, records=True)
    best = fresh.run(trials, str(setup), space.settings(setup), records=True)
    if error := next((each.cause or each.error for each in best.measurements if each.error), ""):
        raise UserError((f"the winner ({setup}) failed on a fresh seed: ", error))
    trainable = best_trainable(space, standings, trials, fresh.num_steps, fresh.seeds)
    changes = changes_of(space, setup, given, best, fresh)

    across = range_of_gain(given, best, rounds[1].num_steps, NUM_SEEDS) if best.rates != given.rates else None
    winner = Choice("winner", BEST_FILE, space, setup, best)

    baseline, own = given, best
    steady = replace(fresh, num_steps=min(_STEADY_STEPS, space.given.experiment.total_steps))
    if args.choices and not args.steps and steady.num_steps > fresh.num_steps:
        longer = steady.again(given), steady.again(best)
        if not any(each.error for each in longer):
            fresh, (baseline, own) = steady, longer
    chooser = Chooser(checked, Scope(args.keep, args.static, args.fp8), args.candidates, fresh, progress)
    choices = [replace(winner, confirmed=own)]
    choices += chooser.choices(choices[0], standings) if args.choices else []
    progress.begin("ranges across the costs", 0)
    overview = overview_of(baseline, choices, across, chooser.notes)
    return _Found(standings, given, winner, across, changes, trainable, choices[1:], overview)


def _finish(directory: Path, found: _Found, fresh: FreshSeeds, notes: Sequence[str]) -> SearchResult:
    """Write the files, print the result, and return it."""
    winner, given, (trainable, on_training) = found.winner, found.given, found.trainable
    space, best = winner.space, winner.confirmed
    for choice in (winner, *found.others):
        write_setup(directory / choice.file, choice.space, choice.setup)
    if trainable is not None:
        write_setup(directory / TRAINABLE_FILE, space, trainable)
    arms = given.measurements, best.measurements
    confirmation: dict[str, Any] = {"seeds": fresh.seeds, "num_steps": fresh.num_steps}
    confirmation |= report(
        space,
        found.standings,
        *arms,
        fresh.num_steps,
        directory / BEST_FILE,
        notes,
        on_training,
        found.across,
    )
    confirmation |= found.overview | {
        "cells": {each.trials[0].label: each.trials[0].name for each in (given, best)},
        "changes": [asdict(each) for each in found.changes],
        "launch": launch_of(space, winner.setup, trainable),
    }
    write_result(directory, space, found.standings, confirmation)
    print(*closing_lines(confirmation, directory), sep="\n")
    result = SearchResult(directory)
    print(f"report: {result.report()}", file=sys.stderr)
    return result


def _check_numbers(args: SearchOptions) -> None:
    for name in ("candidates", "steps", "seeds"):
        value = getattr(args, name)
        if value is None:
            continue
        if not isinstance(value, Integral):
            raise UserError(f"{name}={value!r:.40}: must be a whole number")
        if value < 1:
            raise UserError("must be at least 1", place=option(name, int(value)))
        if name in _MOST and int(value) > _MOST[name]:
            raise UserError(f"must be at most {_MOST[name]:,}", place=option(name, int(value)))
