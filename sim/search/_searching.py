"""Finds the fastest setup of an experiment, confirms it on fresh seeds, and writes it."""

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from numbers import Integral
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd

from libra.config._sampling import sample_trace
from libra.config.document import Document
from libra.config.job._concurrency import concurrency_warnings, staleness_window
from libra.config.job._margins import error_of, least_certain, margin_percent
from libra.config.job.planned_file import planned_experiment
from libra.config.job.priced_model import model_warnings
from libra.config.planning import configured_plan
from libra.config.policies._snapshots import move_to_files
from libra.config.resolve import Resolved
from libra.core._parts import ANOTHER_OUT, option
from libra.core.errors import UserError
from libra.cost.serving.sources import rollout_costs
from libra.record._summary.data_text import describe_data
from libra.record.directory import read_json
from libra.record.results._arguments import folder_of
from libra.record.versions import OUTPUT_VERSION, VERSION_KEY
from libra.system import atomic
from sim.results._explaining.cause import cause
from sim.results._explaining.conditions import describe_costs
from sim.results._explaining.summary import wrapped
from sim.results._progress import progress_bar
from sim.results._verdicts import (
    NEGLIGIBLE_PERCENT,
    DataDifference,
    copies_warning,
    final_verdict,
    is_negligible,
    seeds_are_copies,
)
from sim.results._writing import write_whole
from sim.results.stats import difference_of_pairs
from sim.results.text import columns_of_text, paragraphs
from sim.runner._fitted_sizes import OUTSIDE
from sim.runner.inputs._defaults import sync_warnings
from sim.runner.inputs._starting_split import STARTING_SPLIT
from sim.search._rollout_notes import rollout_notes
from sim.search._same_data import SameData
from sim.search.halving import DEFAULT_STEPS, Standings, fresh_seeds, rounds_of, search
from sim.search.setups import SPECULATION, Setup, same_trajectories, untried_drafts
from sim.search.space import Space
from sim.search.trials import Measurement, Trial, opened_trials, throughput
from sim.sweeps._identity import began_in_file_order
from sim.sweeps.execute import Backend
from sim.sweeps.inputs import Inputs
from sim.sweeps.opening import check_worlds

BEST_FILE: Final = "best.yaml"
RESULT_FILE: Final = "search.json"
_TRIALS: Final = "trials"
_HEADER: Final = "# Written by `python -m sim search`"
_AS_GIVEN: Final = "as given"
_SHOWN: Final = 5
"""Setups in the printed ranking; `search.json` has all."""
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


class SearchResult:
    """A finished search. winner: its setup in words. job: its experiment file, for `sim.run` or `executor.run`.

    ranking: a row for each setup, the winner first, with its settings and the throughput of each round that it ran.
    confirmation: the winner's throughput on fresh seeds, that of the experiment as given, the `verdict` and its
    `cause`. Printing the result gives the winner, the verdict and the cause.
    """

    def __init__(self, directory: Path | str) -> None:
        self.directory = folder_of("directory", directory)
        content = read_json(self.directory / RESULT_FILE)
        self.job = self.directory / BEST_FILE
        self.winner: str = content["ranking"][0]["setup"]
        self.ranking = pd.DataFrame(content["ranking"]).set_index("setup")
        self.confirmation: dict[str, Any] = content["confirmation"]

    def details(self) -> str:
        """Every setup with its throughput in each round, the winner's training data, and the source of the costs."""
        notes = [self.confirmation.get(key, "") for key in ("training_data", "costs")]
        table = _ranking_lines(list(self.ranking["tokens_per_s"].items()), len(self.ranking))
        return "\n".join([*table, *wrapped(notes)])

    def _answer(self) -> list[str]:
        """The files of earlier releases have only the verdict."""
        found = self.confirmation
        caveats = [f"warning: {found[key]}" for key in ("caveat", "data_difference") if key in found]
        comparison = found.get("comparison", found.get("verdict", ""))
        return [*caveats, f"winner: {self.winner}", comparison, found.get("cause", "")]

    def __str__(self) -> str:
        return "\n".join(wrapped(self._answer()))

    def _repr_html_(self) -> str:
        return paragraphs(self._answer())

    def __repr__(self) -> str:
        return f"SearchResult({str(self.directory)!r})"


def space_of(document: Document, args: SearchOptions) -> Space:
    """Check the options, and return the setups that they leave to search. Raises UserError."""
    document.tree.pop("sweep", None)
    _check_numbers(args)
    return Space(document, keep=args.keep, static=args.static, fp8=args.fp8)


def run_search(
    original: Document, space: Space, args: SearchOptions, backend: Callable[[Inputs], Backend]
) -> SearchResult:
    """Search, confirm, print and write. original: the experiment as it was given. Raises UserError."""
    document, experiment = space.document, space.given.experiment
    directory = args.out or Path("runs") / f"{experiment.name}-search"
    _check_outputs(directory, Path(original.source))
    num_steps = args.steps or min(experiment.total_steps, DEFAULT_STEPS)
    rounds = rounds_of(args.candidates, num_steps, experiment.max_head_offpolicyness, experiment.seed)
    seeds = fresh_seeds(rounds, args.seeds)
    notes = _notes(space)  # every mistake shows before anything is written
    space.first(1)
    backend(Inputs.of([space.given]))
    move_to_files(original.copy(), directory, by_hash=True)
    for note in notes:
        print(f"note: {note}", file=sys.stderr)
    total = sum(each.num_setups * each.num_steps for each in rounds) + 2 * len(seeds) * num_steps
    with (
        progress_bar("step", total=total) as bar,
        opened_trials(
            directory / _TRIALS,
            document,
            space.given,
            backend,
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
        found = trials.run([Trial(name, keys, num_steps, seed) for name, keys in arms for seed in seeds])
    given, best = found[: len(seeds)], found[len(seeds) :]
    if error := next((each.cause or each.error for each in best if each.error), ""):
        raise UserError((f"the winner ({winner}) failed on a fresh seed: ", error))
    _write_best(directory, original, space, winner)
    print(f"experiment: {directory / BEST_FILE}", file=sys.stderr)
    confirmation = _report(space, standings, given, best, num_steps)
    _write_result(directory, space, standings, {"seeds": seeds, "num_steps": num_steps, **confirmation})
    return SearchResult(directory)


def _report(
    space: Space,
    standings: Standings,
    given: Sequence[Measurement],
    best: Sequence[Measurement],
    num_steps: int,
) -> dict[str, Any]:
    """Print the leaders, and last the winner's verdict with its cause. Return the confirmation for the file."""
    ranking, experiment = standings.ranking(), space.given.experiment
    winner, costs = ranking[0], _costs(space, ranking[0])
    print(costs, file=sys.stderr)
    _warn_of_fit({"as given": given[0], "the winner": best[0]})
    leaders = [(setup, _rates(standings, setup)) for setup in ranking[:_SHOWN]]
    print(*_ranking_lines(leaders, len(standings.measured)), sep="\n")
    duration = _duration(best, experiment.total_steps, experiment.cluster.num_gpus)
    print(_policies(space.resolved(winner)), end="\n\n")
    is_one_run = seeds_are_copies([(a.metrics, b.metrics) for a, b in zip(given, best, strict=True)])
    copies = copies_warning(space.given.tree()["workload"]) if is_one_run else ""
    confirmation = _confirm(winner, given, best, num_steps, _margin_percent(space, winner), copies)
    return confirmation | duration | {"costs": costs}


def _policies(winner: Resolved) -> str:
    """Name the winner's router and admission policy, since a setup's description leaves out the defaults."""
    router = winner.policies["routing"].entry.kind
    if router == "load_balance":
        router = winner.tree()["heterogeneous_rollout"]["scheduling"]["load_balance_strategy"]
    return f"its router is {router}, and its admission policy is {winner.policies['admission'].entry.kind}"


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
    if (directory / BEST_FILE).resolve() == experiment.resolve():
        raise UserError(f"{experiment}: the search would replace its own input", fix=ANOTHER_OUT)
    for name, mark in ((BEST_FILE, _HEADER), (RESULT_FILE, '"ranking"')):
        path = directory / name
        if path.exists() and not (path.is_file() and mark.encode() in path.read_bytes()):
            raise UserError(
                "exists and was not written by a search", place=path, fix=("move it, or ", ANOTHER_OUT)
            )


def _notes(space: Space) -> list[str]:
    """What the search and its comparison rest on. Raises UserError for a workload that cannot be played."""
    given, experiment = space.given, space.given.experiment
    notes = [f"workload: {note}" for note in check_worlds([given])]
    if given.document.origin(("train_gpus",)) == STARTING_SPLIT:
        notes.append(f"no split is given, so the winner is compared with {configured_plan(experiment)}")
    defaults = (*concurrency_warnings(given, staleness_window(experiment)), *sync_warnings(given))
    notes += [f"as given, {line}" for line in defaults]
    notes += filter(None, [untried_drafts(given)])
    notes += rollout_notes(given, may_speculate=SPECULATION in space.mechanisms)
    return [*notes, *_mixed_sources(space), *model_warnings(experiment)]


def _mixed_sources(space: Space) -> list[str]:
    """A note if some TP sizes are calibrated and others are not, because each setup is priced by itself."""
    experiment = space.given.experiment
    degrees = sorted({plan.rollout_tp[0] for plan in (*space.splits, *space.colocations)})
    priced = partial(
        rollout_costs,
        experiment.hardware_config,
        experiment.model,
        gpu_memory_utilization=experiment.heterogeneous_rollout.gpu_memory_utilization,
        config=experiment.cost.rollout,
    )
    fitted = experiment.cost.rollout.step_time_factors if experiment.cost.fitted_sizes else {}
    methods = {tp: "fitted to a run" if tp in fitted else priced([tp])[tp].method for tp in degrees}
    if len(set(methods.values())) < 2:
        return []
    sources = ", ".join(f"TP {tp} {method}" for tp, method in methods.items())
    return [
        f"step times come from different sources ({sources}), which may decide between TP sizes; "
        "global_resource_planner.allowed_rollout_tp limits the search"
    ]


def _advance(bar: Any, trial: Trial, error: str) -> None:
    if error:
        bar.write(f"failed: {trial.label}: {error}", file=sys.stderr)
    bar.update(trial.num_steps)


def _say_barred(bar: Any, trial: Trial, reason: str) -> None:
    bar.write(f"left out: {trial.label}: {reason}", file=sys.stderr)


def _rates(standings: Standings, setup: Setup) -> list[float]:
    return [throughput([each]) for each in standings.measured[setup]]


def _ranking_lines(setups: Sequence[tuple[object, Sequence[float]]], num_tried: int) -> list[str]:
    rows = [["setup", "round 1", "round 2", "round 3"]]
    for setup, rates in setups:
        rows.append([str(setup), *(f"{rate:,.0f}" for rate in rates), *[""] * (3 - len(rates))])
    title = f"trained tokens/s of the best of {num_tried} setups"
    return [title, *columns_of_text(rows, left=1, max_cell=120)]


def _margin_percent(space: Space, winner: Setup) -> float:
    """The gain over the experiment as given that the error of the costs could account for."""
    given, best = space.given, space.resolved(winner)
    error = least_certain(error_of(each.experiment) for each in (given, best))
    return margin_percent((given.tree(), best.tree()), error)


def _confirm(
    winner: Setup,
    given: Sequence[Measurement],
    best: Sequence[Measurement],
    num_steps: int,
    margin: float = 0.0,
    copies: str = "",
) -> dict[str, Any]:
    """Print how the winner compares with the experiment as given, and return that for the file.

    copies: the warning, if every seed gave the same run. The seeds then count as one.
    """
    rates = np.array([throughput([each]) for each in best])
    print(f"winner: {winner}")
    done = int(min(each.metrics["num_train_steps"] for each in best))
    steps = f"{done} of {num_steps}" if done < num_steps else num_steps
    spread = f" ({rates.min():,.0f} to {rates.max():,.0f})" if len(best) > 1 else ""
    sample = "in one run" if copies else f"on {len(best)} fresh seeds{spread}"
    print(f"{rates.mean():,.0f} trained tokens/s over {steps} steps {sample}")
    if done < num_steps:
        print(f"warning: the prompts ran out at step {done}; give the workload more", file=sys.stderr)
    content: dict[str, Any] = {
        "num_steps_done": done,
        "winner_tokens_per_s": rates.tolist(),
        "given_tokens_per_s": None,
    }
    if trained_on := describe_data([each.metrics for each in best]):
        content["training_data"] = f"training data: {trained_on}"
    if copies:
        content["caveat"] = copies
        print(f"warning: {copies}", file=sys.stderr)
    if error := next((each.error for each in given if each.error), ""):
        return content | _said(f"the experiment as given fails: {error}")
    before = np.array([throughput([each]) for each in given])
    num_pairs = 1 if copies else len(rates)
    found = difference_of_pairs(before[:num_pairs], rates[:num_pairs], "higher")
    content["given_tokens_per_s"] = before.tolist()
    change, low, high = found["relative_percent"], found["low_percent"], found["high_percent"]
    if is_negligible(found["verdict"], change):
        content["verdict"] = "equal"
        return content | _said(f"no gain: the experiment as given is as fast, within {NEGLIGIBLE_PERCENT} %")
    pairs = [(a.metrics, b.metrics) for a, b in zip(given, best, strict=True)]
    data = DataDifference.of(pairs)
    if data:
        content["data_difference"] = str(data)
        print(f"warning: the winner trains on other data than the experiment: {data}", file=sys.stderr)
    verdict, _ = final_verdict(found["verdict"], change, margin, data)
    interval = f" (95 %: {low:+.1f} to {high:+.1f})" if np.isfinite(low) else ""
    if found["verdict"] == "worse" or (copies and change < 0):
        print("warning: keep the experiment as given, or search more with --candidates", file=sys.stderr)
    is_chance = verdict == "undecided" and bool(interval)
    reason = "" if is_chance else cause(pairs, "trained_tokens_per_s")
    content["verdict"] = verdict
    return content | _said(f"{change:+.1f} %{interval} against the experiment as given: {verdict}", reason)


def _said(comparison: str, reason: str = "") -> dict[str, str]:
    """Print the last lines of a search, and return them for the file."""
    print(comparison, *wrapped([reason]), sep="\n")
    return {"comparison": comparison, "cause": reason}


def _warn_of_fit(arms: dict[str, Measurement]) -> None:
    """Say which of these setups lie outside the run that the costs were fitted to."""
    for name, measurement in arms.items():
        for line in measurement.warnings:
            if line.startswith(OUTSIDE):
                print(f"warning: {name}: {line}", file=sys.stderr)


def _duration(best: Sequence[Measurement], total_steps: int, num_gpus: int) -> dict[str, float]:
    """Print the winner's step time, and what the whole job takes at that pace; return that for the file."""
    step_s = float(np.mean([each.metrics["step_s"] for each in best]))
    hours = step_s * total_steps / 3600
    print(
        f"the winner takes {step_s:,.1f} s a step: {hours:,.2f} h and {hours * num_gpus:,.1f} GPU-hours for "
        f"{total_steps:,} steps"
    )
    return {"step_s": step_s, "hours": hours, "gpu_hours": hours * num_gpus}


def _write_beside_earlier(path: Path, text: str) -> None:
    """The user may have edited the file that is there, so one that differs is kept under a free name."""
    if path.exists() and path.read_bytes() != text.encode():
        kept = next(each for n in count(1) if not (each := path.with_stem(f"{path.stem}.{n}")).exists())
        path.rename(kept)
        print(
            f"note: the earlier {path.name} differs from the new one, and is kept as {kept}", file=sys.stderr
        )
    write_whole(path, text)


def _write_best(directory: Path, original: Document, space: Space, winner: Setup) -> None:
    original = original.copy()
    if not began_in_file_order(directory / _TRIALS):
        sample_trace(original)
    for name, pickled in move_to_files(original, directory, by_hash=True).items():
        atomic.write_file(directory / name, pickled)
    body = planned_experiment(original, winner.plan, space.settings(winner)).partition("\n")[2]
    _write_beside_earlier(directory / BEST_FILE, f"{_HEADER}: {winner}.\n{body}")


def _write_result(directory: Path, space: Space, standings: Standings, confirmation: dict[str, Any]) -> None:
    rows = [
        {
            "setup": str(setup),
            "settings": space.settings(setup),
            "tokens_per_s": _rates(standings, setup),
            "error": standings.measured[setup][-1].error,
        }
        for setup in dict.fromkeys([*standings.ranking(), *standings.measured])
    ]
    content = {VERSION_KEY: OUTPUT_VERSION, "confirmation": confirmation, "ranking": rows}
    write_whole(directory / RESULT_FILE, json.dumps(content, indent=2, allow_nan=False) + "\n")


def _costs(space: Space, winner: Setup) -> str:
    experiment = space.resolved(winner).experiment
    methods = [(tp, cost.method) for tp, cost in experiment.rollout_costs().items()]
    return describe_costs(methods, training=True, error=error_of(experiment), experiments=[experiment])
