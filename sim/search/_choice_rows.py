"""The figures of a search's choices, as `search.json` keeps them."""

from collections.abc import Sequence
from dataclasses import replace
from math import isfinite, log
from typing import Any, Final

import numpy as np

from libra.config._findings.statement import placement_of
from libra.config.resolve import Resolved
from sim.results._cost_range import CostRange
from sim.results._data.conditions import setup_parts
from sim.results._verdicts import DataDifference, final_verdict, is_negligible, seeds_are_copies
from sim.results.stats import difference_of_pairs
from sim.search._choices import Choice
from sim.search._confirming import Confirmed
from sim.search._cost_range import range_of_gain
from sim.search._notes import has_no_split
from sim.search.space import Space

_RANGE_STEPS: Final = 8


def overview_of(
    given: Confirmed, choices: Sequence[Choice], across: CostRange | None, notes: Sequence[str]
) -> dict[str, Any]:
    """Return the rows of the job as given and of the choices, their notes, and what they were simulated on.

    choices: the winner first. across: the range of its gain. The others' ranges are simulated here, on one seed.
    """
    winner, *others = choices
    if across is not None:  # The choices may have run for more steps than the winner's verdict.
        across = replace(across, log_gain=log(winner.confirmed.rate / given.rate))
    rows = [] if given.error else [_given_row(winner.space, given)]
    rows.append(_row(winner, given, across))
    num_steps = min(given.trials[0].num_steps, _RANGE_STEPS)
    rows += [_row(each, given, range_of_gain(given, each.confirmed, num_steps, 1)) for each in others]
    return {"choices": rows, "choice_notes": list(notes), "sample": _sample(winner)}


def _sample(winner: Choice) -> str:
    experiment, trials = winner.space.given.experiment, winner.confirmed.trials
    gpus, model, workload = setup_parts(winner.confirmed.record())
    seeds = f"seeds {trials[0].seed} to {trials[-1].seed}" if len(trials) > 1 else f"seed {trials[0].seed}"
    return (
        f"{model} on {gpus}, workload {workload}, {experiment.total_steps:,} steps of {experiment.batch_size:,} "
        f"trajectories; simulated for {trials[0].num_steps} steps on {seeds}"
    )


def _given_row(space: Space, given: Confirmed) -> dict[str, Any]:
    job = space.given
    setup = f"{placement_of(job.tree())}, {job.experiment.max_concurrent_rollouts} in flight"
    name = "the planner's" if has_no_split(space) else "as given"
    return {"choice": name, "setup": setup, **_figures(job, given)}


def _row(choice: Choice, given: Confirmed, across: CostRange | None) -> dict[str, Any]:
    row = {
        "choice": choice.name,
        "setup": str(choice.setup),
        **_figures(choice.space.given, choice.confirmed),
    }
    return row | ({} if given.error else _gain(given, choice.confirmed, across)) | {"file": choice.file}


def _figures(job: Resolved, confirmed: Confirmed) -> dict[str, Any]:
    experiment = job.experiment
    hours = confirmed.mean("step_s") * experiment.total_steps / 3600
    return {
        "num_gpus": experiment.cluster.num_gpus,
        "batches_ahead": experiment.batches_ahead,
        "tokens_per_s": confirmed.rate,
        "staleness_mean": confirmed.mean("staleness_mean"),
        "staleness_max": max(each.metrics["staleness_max"] for each in confirmed.measurements),
        "hours": hours,
        "gpu_hours": hours * experiment.cluster.num_gpus,
    }


def _gain(given: Confirmed, own: Confirmed, across: CostRange | None) -> dict[str, Any]:
    pairs = [(a.metrics, b.metrics) for a, b in zip(given.measurements, own.measurements, strict=True)]
    num_pairs = 1 if seeds_are_copies(pairs) else len(pairs)
    found = difference_of_pairs(np.array(given.rates[:num_pairs]), np.array(own.rates[:num_pairs]), "higher")
    change, margin = found["relative_percent"], across.margin_percent if across else 0.0
    verdict, _ = final_verdict(found["verdict"], change, margin, DataDifference.of(pairs))
    gain = {
        "gain_percent": change,
        "verdict": "equal" if is_negligible(found["verdict"], change) else verdict,
    }
    if isfinite(found["low_percent"]):
        gain |= {"low_percent": found["low_percent"], "high_percent": found["high_percent"]}
    if across:
        gain |= {"cost_low_percent": across.low_percent, "cost_high_percent": across.high_percent}
        gain |= {"deciding_cost": across.largest.cost.name}
    return gain
