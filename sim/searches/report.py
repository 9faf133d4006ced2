"""Describes a search's winning config, judges its gain, and tabulates the ranking and the alternatives."""

from collections.abc import Sequence
from dataclasses import replace
from math import isfinite
from typing import Any

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.findings import with_code
from libra.core.ids import EndReason
from libra.job.choices import is_chosen
from libra.job.deriving.asynchrony import staleness_window
from libra.job.findings.margins import error_of
from libra.job.findings.statement import PLACEMENT, job_lines, placement_of
from libra.job.planning import workload_sizes
from libra.job.policies.requirements import ahead_limits
from libra.job.resolved import Resolved
from libra.planner.train_options import host_memory
from libra.record.summary.text import describe_data, describe_duration, mean_of
from sim.results.data.conditions import describe_costs, setup_parts
from sim.results.data.job_differences import job_difference, warnings_of_seeds
from sim.results.explaining.explanation import cause
from sim.results.judging import (
    MARGIN_PERCENT,
    NEGLIGIBLE_PERCENT,
    is_negligible,
)
from sim.runner.fitted_sizes import EXTRAPOLATED
from sim.runner.job_checks import findings_of
from sim.runner.measuring import Measurement
from sim.searches.choices import Choice
from sim.searches.confirming import Confirmed
from sim.searches.cost_range import GainRange, workload_source
from sim.searches.halving import Standings
from sim.searches.notes import has_no_split
from sim.searches.setups import AS_GIVEN, GivenSetup, Setup
from sim.searches.space import Space


def described_winner(
    space: Space,
    standings: Standings[Setup],
    winner: Setup,
    given: Sequence[Measurement],
    best: Sequence[Measurement],
    notes: Sequence[str],
) -> dict[str, Any]:
    """Return the winning setup's job description, duration, warnings and modelling assumptions.

    Args:
        given: The baseline's measurements, one per held-out seed.
        best: The winner's measurements on the same seeds.
        notes: The notes already printed, which are omitted from the warnings.
    """
    experiment, resolved = space.given.experiment, space.resolved(winner)
    job, statement = resolved.experiment, _job_lines(space, winner, resolved)
    is_given = isinstance(winner, GivenSetup)
    if not is_given and (difference := job_difference(space.given.tree(), resolved.tree())):
        statement.append(f"it differs from {baseline_name(space)} {difference}")
    memory = host_memory(job.model, job.train_layout(), job.cluster.gpus_per_node, is_colocated=job.colocate)
    statement.append(str(memory))
    runs = [each.metrics for each in best]
    step_s, hours, gpu_hours = (mean_of(runs, name) for name in ("step_s", "job_hours", "job_gpu_hours"))
    steps = experiment.total_steps if best[0].is_estimate else round(mean_of(runs, "num_train_steps"))
    return {
        "policies": _policies(winner, resolved),
        "tie": "" if is_given else _tie(standings),
        "workload": workload_source(experiment),
        "costs": _costs(job),
        "step_error_percent": error_of(job)["percent"],
        "warnings": _warnings(given, best, notes),
        "job": statement,
        "duration": describe_duration(runs, f"{steps:,} train steps"),
        "is_estimate": any(each.is_estimate for each in best),
        "step_s": step_s,
        "hours": hours,
        "gpu_hours": gpu_hours,
    }


def baseline_name(space: Space) -> str:
    """Return the display name of the baseline that the winner is compared with."""
    return "the planner's setup" if has_no_split(space) else "the experiment as given"


def _job_lines(space: Space, winner: Setup, resolved: Resolved) -> list[str]:
    """Describe the winner's job, marking searched and unspecified values as chosen by Libra."""
    marks = findings_of(resolved, None).marks
    searched = [PLACEMENT]
    limit = "max_concurrent_rollouts"
    if winner.concurrency != space.given.experiment.max_concurrent_rollouts or is_chosen(
        space.document, limit
    ):
        searched.append(limit)
    return job_lines([(resolved.tree(), marks | {"chosen": [*marks["chosen"], *searched]})])


def _policies(winner: Setup, resolved: Resolved) -> str:
    """Return a sentence naming the winning setup's trainer layout, router and admission policy."""
    router = resolved.policies["routing"].entry.kind
    if router == "load_balance":
        router = resolved.tree()["heterogeneous_rollout"]["scheduling"]["load_balance_strategy"]
    admission = resolved.policies["admission"].entry.kind
    return f"its trainer is {winner.plan.train}, its router {router}, and its admission policy {admission}"


def _tie(standings: Standings[Setup]) -> str:
    """Return a sentence on the last round's runner-up if it nearly ties the winner, or else ""."""
    winner, *others = standings.distinct()
    if not others or len(standings.measured[others[0]]) < len(standings.measured[winner]):
        return ""
    lead = 100 * (standings.score(winner) / standings.score(others[0]) - 1)
    if lead >= MARGIN_PERCENT:
        return ""
    if lead < 0:
        return f"it wins as the simpler of a tie, since the fastest setup leads by only {-lead:.1f} %: {others[0]}"
    return f"it ties with the runner-up, which is only {lead:.1f} % slower: {others[0]}"


def ranking_table(
    setups: Sequence[tuple[object, Sequence[float]]], *, relative: bool = False
) -> list[list[str]]:
    """Return table rows with each setup's throughput in each search round.

    Args:
        relative: Show percentages of each round's best, for approximate simulations whose absolute
            throughputs are inexact.
    """
    best = [max((rates[n] for _, rates in setups if len(rates) > n), default=0.0) for n in range(3)]
    rows = [["setup", "round 1", "round 2", "round 3"]]
    for setup, rates in setups:
        cells = [
            f"{100 * rate / (most or 1):.1f}" if relative else f"{rate:,.0f}"
            for rate, most in zip(rates, best, strict=False)
        ]
        rows.append([str(setup), *cells, *[""] * (3 - len(rates))])
    return rows


def confirm(
    baseline: str, given: Confirmed, best: Confirmed, across: GainRange | None = None, copies: str = ""
) -> dict[str, Any]:
    """Compare the throughput of a search's best config with the baseline's, seed by seed.

    Args:
        baseline: The baseline's display name.
        given: The baseline's results.
        best: The best config's results on the same seeds.
        across: The range of the gain across uncertain costs and workloads, which can make the verdict less certain.
        copies: A warning to show, or "". Pass one if all seeds gave identical runs, so that they count as one
            sample.

    Returns:
        Fields for the report. `gain` states the change in throughput, `verdict` judges it (such as "better",
        "equal" or "undecided"), and `comparison` joins the two. If the baseline failed or is as fast, `gain`
        and `comparison` both say so. A failed baseline gives no `verdict`.
    """
    rates, runs = best.rates, [each.metrics for each in best.measurements]
    spread = f" ({min(rates):,.0f} to {max(rates):,.0f})" if len(rates) > 1 else ""
    sample = "in one run" if copies else f"on {len(rates)} fresh seed{'s' * (len(rates) > 1)}{spread}"
    content: dict[str, Any] = {
        "throughput": f"{best.rate:,.0f} trained tokens/s {sample}",
        "winner_tokens_per_s": rates,
        "given_tokens_per_s": None,
    }
    if trained_on := describe_data(runs):
        content["training_data"] = f"training data: {trained_on}"
    if copies:
        content["caveat"] = copies
    if given.error:
        return content | _without_gain(f"{baseline} fails: {given.error}")
    found = best.against(given, across and across.ends_percent)
    content |= {"given_tokens_per_s": given.rates, "margin_percent": found.margin_percent}
    verdict, change = found.verdict, found.percent
    if is_negligible(verdict, change):
        content["verdict"] = "equal"
        return content | _without_gain(f"no gain: {baseline} is as fast, within {NEGLIGIBLE_PERCENT} %")
    if found.data:
        content["data_difference"] = str(found.data)
    if found.caveat:
        content["doubt"] = found.caveat
    pairs = [(each.metrics, own) for each, own in zip(given.measurements, runs, strict=True)]
    low, high = found.statistics["low_percent"], found.statistics["high_percent"]
    interval = f" (95 %: {low:+.1f} to {high:+.1f})" if np.isfinite(low) else ""
    is_chance = verdict == "undecided" and bool(interval)
    gain = f"{change:+.1f} %{interval} against {baseline}"
    reason = "" if is_chance else cause(pairs, "trained_tokens_per_s")
    return content | {"gain": gain, "verdict": verdict, "comparison": f"{gain}: {verdict}", "cause": reason}


def _without_gain(text: str) -> dict[str, str]:
    return {"gain": text, "comparison": text, "cause": ""}


def _warnings(given: Sequence[Measurement], best: Sequence[Measurement], notes: Sequence[str]) -> list[str]:
    """Return the warnings of the winner's runs (`best`), except those already in `notes`.

    The baseline (`given`) contributes only its warnings about extrapolated costs.
    """
    of_baseline = [f"as given: {line}" for line in with_code(given[0].warnings, EXTRAPOLATED)]
    of_winner: list[str] = [*warnings_of_seeds([each.warnings for each in best])]
    if ended := [each for each in best if each.manifest["exit_reason"] == EndReason.COMPLETED]:
        step = min(each.metrics["num_train_steps"] for each in ended)
        of_winner.append(f"the prompts ran out at step {step:,.0f}; raise num_epochs, or lower total_steps")
    return [*of_baseline, *(f"the winner: {line}" for line in of_winner if line not in notes)]


def _costs(experiment: ExperimentConfig) -> str:
    methods = [(tp, cost.method) for tp, cost in experiment.rollout_costs().items()]
    return describe_costs(methods, error=error_of(experiment), experiments=[experiment])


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
    return {"choice": name, "setup": setup, **_metrics(space, given, given)}


def _row(choice: Choice, given: Confirmed, across: GainRange | None) -> dict[str, Any]:
    row = {
        "choice": choice.name,
        "setup": str(choice.setup),
        **_metrics(choice.space, choice.confirmed, given),
    }
    return row | ({} if given.error else _gain(given, choice.confirmed, across)) | {"file": choice.file}


def _metrics(space: Space, confirmed: Confirmed, given: Confirmed) -> dict[str, Any]:
    source = confirmed.source
    whole_job = replace(confirmed.trials[0], num_steps=source.given.experiment.total_steps)
    experiment = source.cell(whole_job).resolve().experiment
    has_tools = workload_sizes(space.given).num_turns.max() > 1
    has_sandboxes = has_tools or experiment.start_ahead.enabled
    return {
        "num_gpus": experiment.cluster.num_gpus,
        "batches_ahead": experiment.batches_ahead,
        "live_sandboxes": _live_sandboxes(experiment) if has_sandboxes else None,
        "tokens_per_s": _mean_of_all_seeds("trained_tokens_per_s", confirmed, given),
        "num_seeds": len(confirmed.trials),
        "staleness_mean": confirmed.mean("staleness_mean"),
        "staleness_max": max(each.metrics["staleness_max"] for each in confirmed.measurements),
        "hours": _mean_of_all_seeds("job_hours", confirmed, given),
        "gpu_hours": _mean_of_all_seeds("job_gpu_hours", confirmed, given),
        "is_estimate": any(each.is_estimate for each in confirmed.measurements),
    }


def _mean_of_all_seeds(metric: str, own: Confirmed, given: Confirmed) -> float:
    """Estimate a setup's mean on all the baseline's seeds from its first ones, so that the table's rows compare.

    This is the ratio estimator: own(first seeds) * given(all seeds) / given(first seeds).
    """
    scale = 1.0 if given.error else given.mean(metric) / given.first(len(own.trials)).mean(metric)
    return own.mean(metric) * scale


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
