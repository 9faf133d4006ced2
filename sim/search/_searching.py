"""Finds the fastest setup of an experiment, confirms it on fresh seeds, and writes it."""

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from math import ceil
from numbers import Integral
from pathlib import Path
from typing import Any, Final

from libra.config._completion.planned_file import planned_experiment, standing_alone
from libra.config._reading.moved import with_origin
from libra.config._sampling import sample_trace
from libra.config._sources.arguments import say
from libra.config.document import Document
from libra.config.policies._earlier_rules import keep_earlier_rules
from libra.config.policies._snapshots import move_to_files, spare_copies
from libra.core._parts import ANOTHER_OUT, option
from libra.core.errors import UserError
from libra.record.versions import OUTPUT_VERSION, VERSION_KEY
from libra.system import atomic
from sim.results._progress import progress_bar
from sim.results._writing import write_whole
from sim.search._cost_range import Arm, range_of_gain
from sim.search._notes import search_notes
from sim.search._report import rates_of, report
from sim.search._result import BEST_FILE, RESULT_FILE, TRIALS, SearchResult
from sim.search._same_data import SameData
from sim.search._trainable import TRAINABLE_FILE, best_trainable
from sim.search.halving import DEFAULT_STEPS, Standings, fresh_seeds, rounds_of, search
from sim.search.setups import Setup, same_trajectories
from sim.search.space import Space
from sim.search.trials import ONLY_ARM, Trial, opened_trials
from sim.sweeps._choices import Begun
from sim.sweeps._identity import began_in_file_order, began_under_earlier_rules
from sim.sweeps.execute import Backend
from sim.sweeps.grid import sweep_name
from sim.sweeps.inputs import Inputs

_HEADER: Final = "# Written by `python -m sim search`"
_AS_GIVEN: Final = "as given"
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
    document, experiment = space.document, space.given.experiment
    directory = _folder_of(original, args)
    _check_outputs(directory, Path(original.source))
    num_steps = args.steps or min(space.trial_steps, DEFAULT_STEPS)
    rounds = rounds_of(args.candidates, num_steps, ceil(experiment.batches_ahead), experiment.seed)
    seeds = fresh_seeds(rounds, args.seeds)
    notes = search_notes(space)  # every mistake shows before anything is written
    space.first(1)
    backend(Inputs.of([space.given]))
    move_to_files(original.copy(), directory, by_hash=True)
    for note in notes:
        print(f"note: {note}", file=sys.stderr)
    total = sum(each.num_setups * each.num_steps for each in rounds) + 2 * len(seeds) * num_steps
    with (
        progress_bar("step", total=total) as bar,
        opened_trials(
            directory / TRIALS,
            document,
            space.given,
            backend,
            known_by=original,
            fresh=args.fresh,
            allow_code_change=args.allow_code_change,
            on_trial=partial(_advance, bar),
            warn=lambda warning: bar.write(f"warning: {warning}", file=sys.stderr),
        ) as trials,
    ):
        as_given = _AS_GIVEN, same_trajectories(space.given)
        same_data = SameData(trials, as_given, partial(_say_barred, bar))
        standings = search(space, trials if args.allow_other_data else same_data, rounds)
        winner = standings.ranking()[0]
        arms = [as_given, (str(winner), space.settings(winner))]
        shown = {name: Trial(name, keys, num_steps, seeds[0]) for name, keys in arms}
        first = trials.recording_all().run(list(shown.values()))
        found = trials.run([Trial(name, keys, num_steps, seed) for name, keys in arms for seed in seeds[1:]])
        trainable, on_training = best_trainable(space, standings, trials, num_steps, seeds)
        given, best = [first[0], *found[: len(seeds) - 1]], [first[1], *found[len(seeds) - 1 :]]
        own_trials = ([replace(trial, seed=seed) for seed in seeds] for trial in shown.values())
        across = range_of_gain(trials, *map(Arm, own_trials, (given, best)))
    if error := next((each.cause or each.error for each in best if each.error), ""):
        raise UserError((f"the winner ({winner}) failed on a fresh seed: ", error))
    _write_setup(directory / BEST_FILE, space, winner)
    if trainable is not None:
        _write_setup(directory / TRAINABLE_FILE, space, trainable)
    job = directory / BEST_FILE
    confirmation = report(space, standings, given, best, num_steps, job, notes, on_training, across)
    confirmation["cells"] = {name: trial.name for name, trial in shown.items()}
    _write_result(directory, space, standings, {"seeds": seeds, "num_steps": num_steps, **confirmation})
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


def _check_outputs(directory: Path, experiment: Path) -> None:
    """Refuse to replace the input, or a file that no search wrote."""
    if directory.exists() and not directory.is_dir():
        raise UserError("is not a folder", place=directory, fix=ANOTHER_OUT)
    if experiment.resolve() in [(directory / name).resolve() for name in (BEST_FILE, TRAINABLE_FILE)]:
        raise UserError(f"{experiment}: the search would replace its own input", fix=ANOTHER_OUT)
    for name, mark in ((BEST_FILE, _HEADER), (TRAINABLE_FILE, _HEADER), (RESULT_FILE, '"ranking"')):
        path = directory / name
        if path.exists() and not (path.is_file() and mark.encode() in path.read_bytes()):
            raise UserError(
                "exists and was not written by a search", place=path, fix=("move it, or ", ANOTHER_OUT)
            )


def _advance(bar: Any, trial: Trial, error: str) -> None:
    if error:
        bar.write(f"failed: {trial.label}: {error}", file=sys.stderr)
    bar.update(trial.num_steps)


def _say_barred(bar: Any, trial: Trial, reason: str) -> None:
    bar.write(f"left out: {trial.label}: {reason}", file=sys.stderr)


def _write_beside_earlier(path: Path, text: str) -> None:
    """The user may have edited the file that is there, so one that differs is kept under a free name."""
    if path.exists() and path.read_bytes() != text.encode():
        kept = next(each for n in count(1) if not (each := path.with_stem(f"{path.stem}.{n}")).exists())
        path.rename(kept)
        print(
            f"note: the earlier {path.name} differs from the new one, and is kept as {kept}", file=sys.stderr
        )
    write_whole(path, text)


def _write_setup(file: Path, space: Space, setup: Setup) -> None:
    directory = file.parent
    original = space.document.copy()
    if not began_in_file_order(directory / TRIALS):
        sample_trace(original)
    if began_under_earlier_rules(directory / TRIALS):
        keep_earlier_rules(original)
    saved = move_to_files(original, directory, by_hash=True)
    copies, spares = spare_copies(standing_alone(original.copy()))
    for name, pickled in (spares | saved).items():
        atomic.write_file(directory / name, pickled)
    body = planned_experiment(original, setup.plan, space.settings(setup)).partition("\n")[2]
    _write_beside_earlier(file, with_origin(f"{_HEADER}: {setup}.\n{body}", directory, copies))


def _write_result(directory: Path, space: Space, standings: Standings, confirmation: dict[str, Any]) -> None:
    rows = [
        {
            "setup": str(setup),
            "settings": space.settings(setup),
            "tokens_per_s": rates_of(standings, setup),
            "error": standings.measured[setup][-1].error,
        }
        for setup in dict.fromkeys([*standings.ranking(), *standings.measured])
    ]
    content = {VERSION_KEY: OUTPUT_VERSION, "confirmation": confirmation, "ranking": rows}
    write_whole(directory / RESULT_FILE, json.dumps(content, indent=2, allow_nan=False) + "\n")
