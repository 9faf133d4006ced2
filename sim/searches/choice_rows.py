"""The metrics of a search's winner and its alternatives, as stored in `search.json`."""

from collections.abc import Sequence
from dataclasses import replace
from math import isfinite
from typing import Any

from libra.config.schema import ExperimentConfig
from libra.job.deriving.asynchrony import staleness_window
from libra.job.findings.statement import placement_of
from libra.job.planning import workload_sizes
from libra.job.policies.requirements import ahead_limits
from sim.results.data.conditions import setup_parts
from sim.results.judging import is_negligible
from sim.searches.choices import Choice
from sim.searches.confirming import Confirmed
from sim.searches.cost_range import GainRange
from sim.searches.given import AS_GIVEN
from sim.searches.notes import has_no_split
from sim.searches.space import Space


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
    extent = (
        "estimated" if any(each.is_estimate for each in winner.confirmed.measurements) else "simulated whole"
    )
    return (
        f"{model} on {gpus}, {experiment.total_steps:,} steps of {experiment.batch_size:,} "
        f"trajectories; {extent} on {seeds}"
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
    return {
        "num_gpus": experiment.cluster.num_gpus,
        "batches_ahead": experiment.batches_ahead,
        "live_sandboxes": _live_sandboxes(experiment) if has_sandboxes else None,
        "tokens_per_s": confirmed.rate,
        "num_seeds": len(confirmed.trials),
        "staleness_mean": confirmed.mean("staleness_mean"),
        "staleness_max": max(each.metrics["staleness_max"] for each in confirmed.measurements),
        "hours": confirmed.mean("job_hours"),
        "gpu_hours": confirmed.mean("job_gpu_hours"),
        "is_estimate": any(each.is_estimate for each in confirmed.measurements),
    }


def _live_sandboxes(experiment: ExperimentConfig) -> int:
    """Return the maximum number of sandboxes open at once, including prewarmed ones."""
    in_flight = min(experiment.max_concurrent_rollouts, staleness_window(experiment))
    limits = ahead_limits(experiment)
    live = min(limits.max_live, in_flight + limits.max_waiting) if limits else in_flight
    return min(live, experiment.total_steps * experiment.batch_size)


def _gain(given: Confirmed, own: Confirmed, across: GainRange | None) -> dict[str, Any]:
    found = own.against(given, across and across.ends_percent)
    gain = {
        "gain_percent": found.percent,
        "verdict": "equal" if is_negligible(found.verdict, found.percent) else found.verdict,
        "margin_percent": found.margin_percent,
    }
    if isfinite(found.statistics["low_percent"]):
        gain |= {name: found.statistics[name] for name in ("low_percent", "high_percent")}
    if across:
        gain["cost_low_percent"], gain["cost_high_percent"] = across.ends_percent
        gain["deciding_cost"] = across.costs.largest.cost.name
    return gain
