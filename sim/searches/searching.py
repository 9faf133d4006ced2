"""Checks a search's options and runs it: finds, confirms and writes the fastest config and its alternatives."""

import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import ceil
from numbers import Integral
from pathlib import Path
from typing import Final

from libra.config.reading.tree import Document
from libra.config.unchecked import origin_at
from libra.core.errors import UserError, option
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.job.policies.snapshots import move_to_files
from sim.results.progress import progress_bar
from sim.runner.estimating import expected_steps, reason_for_whole
from sim.runner.locks import next_writer
from sim.runner.measuring import usual_scale
from sim.searches.budget import default_steps, expected_duration
from sim.searches.choices import CHOICE_FILES, Scope
from sim.searches.confirming import FreshSeeds
from sim.searches.files import archive_earlier, check_outputs, remove_earlier
from sim.searches.halving import MOST_SEEDS, fresh_seeds, rounds_of
from sim.searches.notes import search_notes
from sim.searches.progress import Progress
from sim.searches.racing import merged_turns_of
from sim.searches.result import BEST_FILE, RESULT_FILE, TRIALS, SearchResult
from sim.searches.space import Space
from sim.searches.stages import TRAINABLE_FILE, Stages
from sim.searches.trials import ONLY_ARM, Trial, opened_trials
from sim.sweeps.choices import Begun
from sim.sweeps.execute import Backend
from sim.sweeps.grid import sweep_name
from sim.sweeps.identity import Inputs

_OWN_KEYS: Final = {"merged_turns": 0, "scale": 1, "estimate": False}
_OPTION_LIMITS: Final = {"candidates": 10_000, "seeds": 1_000}


@dataclass(frozen=True, slots=True)
class SearchOptions:
    """The options of `libra search` and `sim.search`."""

    out: Path | None
    candidates: int
    steps: int | None
    seeds: int | None
    keep: Sequence[str]
    static: bool
    fp8: bool
    fresh: bool
    allow_other_data: bool
    choices: bool = True


def _checked_space(document: Document, args: SearchOptions) -> Space:
    _check_numbers(args)
    space = Space(document, keep=args.keep, static=args.static, fp8=args.fp8)
    for name, default in _OWN_KEYS.items():
        if (value := getattr(space.given.private["sim"], name)) != default:
            raise UserError(
                f"{value!r:.40}, but a search sets this itself, and confirms on every turn and replica; leave it out",
                place=origin_at(document, f"sim.{name}"),
                key=f"sim.{name}",
            )
    return space


def prepared_search(
    document: Document, args: SearchOptions, on_notes: Callable[[Iterable[Finding]], None] = say
) -> tuple[Document, Space]:
    """Fill in the experiment's unspecified settings and build its search space.

    Returns:
        The user's original config, which is the cache key of the filled-in settings, and the search space.

    Raises:
        UserError: If the input is invalid.
    """
    original = _without_sweep(document)
    begun = Begun() if args.fresh else Begun.read(_folder_of(document, args) / TRIALS, original)
    job = begun.resolve_arm(ONLY_ARM, original)
    space = _checked_space(job.document, args)
    on_notes(job.notes)
    return original, space


def _without_sweep(document: Document) -> Document:
    document = document.copy()
    document.tree.pop("sweep", None)
    return document


def _folder_of(document: Document, args: SearchOptions) -> Path:
    return args.out or Path("runs") / f"{sweep_name(_without_sweep(document))}-search"


def run_search(
    original: Document,
    space: Space,
    args: SearchOptions,
    backend: Callable[[Inputs], Backend],
    on_notes: Callable[[Iterable[Finding]], None] = say,
) -> SearchResult:
    """Run the search, confirm the winner, and print and write the results. May raise UserError.

    Args:
        original: The user's config, before Libra filled in unspecified settings.
    """
    experiment, directory = space.given.experiment, _folder_of(original, args)
    source, files = Path(original.source), (TRAINABLE_FILE, *CHOICE_FILES)
    check_outputs(directory, source, (BEST_FILE, *(files if args.choices else files[:1])))
    num_steps = args.steps or default_steps(space)
    rounds = rounds_of(
        args.candidates, num_steps, ceil(experiment.batches_ahead), experiment.seed, experiment.total_steps
    )
    whole_steps = experiment.total_steps if reason_for_whole(space.given) else 0
    merged_turns, scale = merged_turns_of(space), usual_scale(experiment)
    fresh = FreshSeeds(
        fresh_seeds(rounds, args.seeds or MOST_SEEDS),
        whole_steps,
        may_stop=args.seeds is None,
        is_costly=scale > 1 and not whole_steps,  # One run of a short job has no interval.
    )
    notes = search_notes(space)  # Surface all input errors before writing anything.
    space.first(1)
    backend(Inputs.of([space.given]))
    move_to_files(original.copy(), directory, by_hash=True)
    on_notes(notes)
    replaces = args.fresh

    def on_trial(trial: Trial, error: str) -> None:
        nonlocal replaces
        if replaces and not error:  # From here on, the previous search's trials will not be restored.
            remove_earlier(directory, files, source)
            replaces = False
        progress.on_trial(trial, error)

    waiting = partial(
        say, [Finding.note("waiting", f"waiting for the search that is running in {directory}")]
    )
    with next_writer(directory / RESULT_FILE, waiting), progress_bar("step", total=0) as bar:
        progress = Progress(bar, expected_steps(space.given))
        with opened_trials(
            directory / TRIALS,
            space.document,
            space.given,
            backend,
            known_by=original,
            fresh=args.fresh,
            on_trial=on_trial,
        ) as trials:
            if trials.output.archive:
                archive_earlier(directory, files, source, trials.output.archive)
            scope = Scope(args.keep, args.static, args.fp8)
            stages = Stages(directory, space, scope, rounds, fresh, progress)
            ranking = replace(trials, merged_turns=merged_turns, scale=scale)
            progress.say(expected_duration(space, rounds, fresh, ranking, has_choices=args.choices))
            found = stages.find_winner(ranking, notes, allows_other_data=args.allow_other_data)
            stages.explain(found)
            if args.choices:
                stages.choose(found)
            stages.finish(found)
        bar.close()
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
        if name in _OPTION_LIMITS and int(value) > _OPTION_LIMITS[name]:
            raise UserError(f"must be at most {_OPTION_LIMITS[name]:,}", place=option(name, int(value)))
