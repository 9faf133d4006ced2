"""The metrics of a search's winner and its alternatives, as stored in `search.json`."""

from collections.abc import Sequence
from dataclasses import replace
from math import exp, isfinite
from typing import Any

import numpy as np

from libra.config._findings.concurrency import staleness_window
from libra.config._findings.statement import placement_of
from libra.config.planning import workload_sizes
from libra.config.policies._start_ahead import ahead_limits
from libra.config.schema import ExperimentConfig
from sim.results._data.conditions import setup_parts
from sim.results._verdicts import DataDifference, final_verdict, is_negligible, seeds_are_copies
from sim.results.stats import difference_of_pairs
from sim.search._choices import Choice
from sim.search._confirming import Confirmed
from sim.search._cost_range import GainRange
from sim.search._given import AS_GIVEN
from sim.search._notes import has_no_split
from sim.search.space import Space


def overview_of(
    given: Confirmed, choices: Sequence[Choice], across: GainRange | None, notes: Sequence[str]
) -> dict[str, Any]:
    """Return the `search.json` table that compares the original job, the winner and its alternatives.

    The result also contains `notes` and a description of what was simulated.

    Args:
        given: The original job's results.
        choices: The winner, followed by the alternatives.
        across: The uncertainty range of the winner's gain. The alternatives have none.
    """
    winner, *others = choices
    rows = [] if given.error else [_baseline_row(winner.space, given)]
    rows += [_row(winner, given, across), *(_row(each, given, None) for each in others)]
    return {"choices": rows, "choice_notes": list(notes), "sample": _sample(winner)}


def _sample(winner: Choice) -> str:
    experiment, trials = winner.space.given.experiment, winner.confirmed.trials
    gpus, model, _ = setup_parts(winner.confirmed.record())
    seeds = f"seeds {trials[0].seed} to {trials[-1].seed}" if len(trials) > 1 else f"seed {trials[0].seed}"
    return (
        f"{model} on {gpus}, {experiment.total_steps:,} steps of {experiment.batch_size:,} "
        f"trajectories; simulated for {trials[0].num_steps} steps on {seeds}"
    )


def _baseline_row(space: Space, given: Confirmed) -> dict[str, Any]:
    job = space.given
    setup = f"{placement_of(job.tree())}, {job.experiment.max_concurrent_rollouts} in flight"
    name = "the planner's" if has_no_split(space) else AS_GIVEN
    return {"choice": name, "setup": setup, **_metrics(space, given)}


def _row(choice: Choice, given: Confirmed, across: GainRange | None) -> dict[str, Any]:
    row = {
        "choice": choice.name,
        "setup": str(choice.setup),
        **_metrics(choice.space, choice.confirmed),
    }
    return row | ({} if given.error else _gain(given, choice.confirmed, across)) | {"file": choice.file}


def _metrics(space: Space, confirmed: Confirmed) -> dict[str, Any]:
    source = confirmed.source
    whole_job = replace(confirmed.trials[0], num_steps=source.given.experiment.total_steps)
    experiment = source.cell(whole_job).resolve().experiment
    has_tools = workload_sizes(space.given).num_turns.max() > 1
    has_sandboxes = has_tools or experiment.start_ahead.enabled
    hours = confirmed.mean("step_s") * experiment.total_steps / 3600
    return {
        "num_gpus": experiment.cluster.num_gpus,
        "batches_ahead": experiment.batches_ahead,
        "live_sandboxes": _live_sandboxes(experiment) if has_sandboxes else None,
        "tokens_per_s": confirmed.rate,
        "staleness_mean": confirmed.mean("staleness_mean"),
        "staleness_max": max(each.metrics["staleness_max"] for each in confirmed.measurements),
        "hours": hours,
        "gpu_hours": hours * experiment.cluster.num_gpus,
    }


def _live_sandboxes(experiment: ExperimentConfig) -> int:
    """Return the maximum number of sandboxes open at once, including prewarmed ones."""
    in_flight = min(experiment.max_concurrent_rollouts, staleness_window(experiment))
    limits = ahead_limits(experiment)
    live = min(limits.max_live, in_flight + limits.max_waiting) if limits else in_flight
    return min(live, experiment.total_steps * experiment.batch_size)


def _gain(given: Confirmed, own: Confirmed, across: GainRange | None) -> dict[str, Any]:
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
        # This table's runs may be longer than those behind the winner's verdict, which shifts the gain.
        shift = (100 + change) / exp(across.costs.log_gain) / 100
        gain["cost_low_percent"] = shift * (100 + across.low_percent) - 100
        gain["cost_high_percent"] = shift * (100 + across.high_percent) - 100
        gain["deciding_cost"] = across.costs.largest.cost.name
    return gain
