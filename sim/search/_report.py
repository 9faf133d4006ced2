"""Prints the leaders of a search and the verdict on its winner."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from libra.config._findings.margins import error_of
from libra.config._findings.statement import PLACEMENT, job_lines
from libra.config.job._origins import is_chosen
from libra.config.resolve import resolve
from libra.config.unchecked import value_at
from libra.record._summary.data_text import describe_data
from sim.model.config import SimConfig
from sim.results._cost_range import CostRange
from sim.results._data.conditions import describe_costs
from sim.results._data.job_differences import job_difference
from sim.results._data.unused import warnings_of_seeds
from sim.results._explaining.cause import cause
from sim.results._explaining.summary import wrapped
from sim.results._verdicts import (
    MARGIN_PERCENT,
    NEGLIGIBLE_PERCENT,
    DataDifference,
    copies_warning,
    final_verdict,
    is_negligible,
    seeds_are_copies,
)
from sim.results.stats import difference_of_pairs
from sim.results.text import columns_of_text
from sim.runner._fitted_sizes import OUTSIDE
from sim.runner.inputs._checked import findings_of
from sim.search._notes import has_no_split
from sim.search.halving import Standings
from sim.search.setups import Setup, same_trajectories, with_settings
from sim.search.space import Space
from sim.search.trials import Measurement, throughput

_SHOWN: Final = 5
"""Setups in the printed ranking; `search.json` has all."""


def report(
    space: Space,
    standings: Standings[Setup],
    given: Sequence[Measurement],
    best: Sequence[Measurement],
    num_steps: int,
    job: Path,
    notes: Sequence[str],
    trainable: str = "",
    across: CostRange | None = None,
) -> dict[str, Any]:
    """Print the leaders, the winner, and last its verdict with cause and range. Return these for the file.

    notes: what the search has printed at its start. trainable: see `best_trainable`. across: the gain's range.
    """
    ranking, experiment = standings.distinct(), space.given.experiment
    winner, costs = ranking[0], _costs(space, ranking[0])
    print(costs, file=sys.stderr)
    warnings = _warnings(given, best, notes)
    for line in warnings:
        print(f"warning: {line}", file=sys.stderr)
    leaders = [(setup, rates_of(standings, setup)) for setup in ranking[:_SHOWN]]
    print(*ranking_lines(leaders, len(standings.measured)), sep="\n")
    described = {"policies": _policies(space, winner), "tie": _tie(standings), "costs": costs}
    print(f"\nwinner: {winner}", *wrapped([described["policies"], described["tie"]]), sep="\n")
    statement = _job_lines(space, winner)
    baseline = "the planner's setup" if has_no_split(space) else "the experiment as given"
    as_run = resolve(with_settings(space.document, same_trajectories(space.given)), {"sim": SimConfig})
    if difference := job_difference(as_run.tree(), space.resolved(winner).tree()):
        statement.append(f"it differs from {baseline} {difference}")
    print(f"its experiment file is {job}", *wrapped([*statement, trainable]), sep="\n")
    duration = _duration(best, experiment.total_steps, experiment.cluster.num_gpus)
    is_one_run = seeds_are_copies([(a.metrics, b.metrics) for a, b in zip(given, best, strict=True)])
    copies = copies_warning(space.given.tree()["workload"]) if is_one_run else ""
    confirmation = confirm(baseline, given, best, num_steps, across.margin_percent if across else 0.0, copies)
    if confirmation.get("verdict", "equal") != "equal":
        confirmation |= _across_costs(across)
    return (
        confirmation | duration | described | {"warnings": warnings, "job": statement, "trainable": trainable}
    )


def _job_lines(space: Space, winner: Setup) -> list[str]:
    """State the winner's job. What the search set is Libra's choice, like what the experiment left open."""
    resolved = space.resolved(winner)
    marks = findings_of(resolved, None).marks
    searched = [PLACEMENT]
    limit = "max_concurrent_rollouts"
    if winner.concurrency != value_at(space.document, limit) or is_chosen(space.document, limit):
        searched.append(limit)
    return job_lines([(resolved.tree(), marks | {"chosen": [*marks["chosen"], *searched]})])


def _policies(space: Space, winner: Setup) -> str:
    """Name the winner's trainer, router and admission policy, which a setup's description leaves out."""
    resolved = space.resolved(winner)
    router = resolved.policies["routing"].entry.kind
    if router == "load_balance":
        router = resolved.tree()["heterogeneous_rollout"]["scheduling"]["load_balance_strategy"]
    admission = resolved.policies["admission"].entry.kind
    return f"its trainer is {winner.plan.train}, its router {router}, and its admission policy {admission}"


def _tie(standings: Standings[Setup]) -> str:
    """Name the best other setup of the last round if the winner is hardly faster, or return an empty string."""
    winner, *others = standings.distinct()
    if not others or len(standings.measured[others[0]]) < len(standings.measured[winner]):
        return ""
    lead = 100 * (standings.score(winner) / standings.score(others[0]) - 1)
    if lead >= MARGIN_PERCENT:
        return ""
    if lead < 0:
        return f"it wins as the simpler of a tie, since the fastest setup leads by only {-lead:.1f} %: {others[0]}"
    return f"it ties with the runner-up, which is only {lead:.1f} % slower: {others[0]}"


def rates_of(standings: Standings, setup: Setup) -> list[float]:
    """Return a setup's throughput in each round that it ran."""
    return [throughput([each]) for each in standings.measured[setup]]


def ranking_table(setups: Sequence[tuple[object, Sequence[float]]]) -> list[list[str]]:
    """Return the table of these setups, each with its throughput by round."""
    rows = [["setup", "round 1", "round 2", "round 3"]]
    for setup, rates in setups:
        rows.append([str(setup), *(f"{rate:,.0f}" for rate in rates), *[""] * (3 - len(rates))])
    return rows


def ranking_lines(setups: Sequence[tuple[object, Sequence[float]]], num_tried: int) -> list[str]:
    """Return that table as text."""
    title = f"trained tokens/s of the best of {num_tried} setups"
    return [title, *columns_of_text(ranking_table(setups), left=1, max_cell=120)]


def _across_costs(across: CostRange | None) -> dict[str, Any]:
    """Print the gain's range across the uncertain costs, and return it for the file."""
    if across is None:
        text = "Its interval covers only seeds, because a run with a raised cost failed."
        print(text)
        return {"across_costs": text}
    print(*wrapped([str(across)]), sep="\n")
    return {"across_costs": str(across), "cost_range": across.content()}


def confirm(
    baseline: str,
    given: Sequence[Measurement],
    best: Sequence[Measurement],
    num_steps: int,
    margin: float = 0.0,
    copies: str = "",
) -> dict[str, Any]:
    """Print how the winner compares with the experiment as given, and return that for the file.

    baseline: what to call that experiment. copies: the warning, if every seed gave the same run.
    The seeds then count as one.
    """
    rates = np.array([throughput([each]) for each in best])
    done = int(min(each.metrics["num_train_steps"] for each in best))
    steps = f"{done} of {num_steps}" if done < num_steps else num_steps
    spread = f" ({rates.min():,.0f} to {rates.max():,.0f})" if len(best) > 1 else ""
    sample = "in one run" if copies else f"on {len(best)} fresh seeds{spread}"
    print(f"{rates.mean():,.0f} trained tokens/s over {steps} steps {sample}")
    if done < num_steps:
        fix = "give the workload more prompts or num_epochs, or lower total_steps"
        print(f"warning: the prompts ran out at step {done}; {fix}", file=sys.stderr)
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
        return content | _said(f"{baseline} fails: {error}")
    before = np.array([throughput([each]) for each in given])
    num_pairs = 1 if copies else len(rates)
    found = difference_of_pairs(before[:num_pairs], rates[:num_pairs], "higher")
    content["given_tokens_per_s"] = before.tolist()
    change, low, high = found["relative_percent"], found["low_percent"], found["high_percent"]
    if is_negligible(found["verdict"], change):
        content["verdict"] = "equal"
        return content | _said(f"no gain: {baseline} is as fast, within {NEGLIGIBLE_PERCENT} %")
    pairs = [(a.metrics, b.metrics) for a, b in zip(given, best, strict=True)]
    data = DataDifference.of(pairs)
    if data:
        content["data_difference"] = str(data)
        print(f"warning: the winner trains on other data than the experiment: {data}", file=sys.stderr)
    verdict, _ = final_verdict(found["verdict"], change, margin, data)
    interval = f" (95 %: {low:+.1f} to {high:+.1f})" if np.isfinite(low) else ""
    if found["verdict"] == "worse" or (copies and change < 0):
        print(f"warning: keep {baseline}, or search more with --candidates", file=sys.stderr)
    is_chance = verdict == "undecided" and bool(interval)
    reason = "" if is_chance else cause(pairs, "trained_tokens_per_s")
    content["verdict"] = verdict
    return content | _said(f"{change:+.1f} %{interval} against {baseline}: {verdict}", reason)


def _said(comparison: str, reason: str = "") -> dict[str, str]:
    """Print the last lines of a search, and return them for the file."""
    print(comparison, *wrapped([reason]), sep="\n")
    return {"comparison": comparison, "cause": reason}


def _warnings(given: Sequence[Measurement], best: Sequence[Measurement], notes: Sequence[str]) -> list[str]:
    """Return the winner's warnings that no note has given, and whether the baseline lies outside the fitted costs."""
    of_baseline = [f"as given: {line}" for line in given[0].warnings if line.startswith(OUTSIDE)]
    of_winner = warnings_of_seeds([each.warnings for each in best])
    return [*of_baseline, *(f"the winner: {line}" for line in of_winner if line not in notes)]


def _duration(best: Sequence[Measurement], total_steps: int, num_gpus: int) -> dict[str, float]:
    """Print the winner's step time, and what the whole job takes at that pace; return that for the file."""
    step_s = float(np.mean([each.metrics["step_s"] for each in best]))
    hours = step_s * total_steps / 3600
    print(
        f"it takes {step_s:,.1f} s a step: {hours:,.2f} h and {hours * num_gpus:,.1f} GPU-hours for "
        f"{total_steps:,} steps"
    )
    return {"step_s": step_s, "hours": hours, "gpu_hours": hours * num_gpus}


def _costs(space: Space, winner: Setup) -> str:
    experiment = space.resolved(winner).experiment
    methods = [(tp, cost.method) for tp, cost in experiment.rollout_costs().items()]
    return describe_costs(methods, training=True, error=error_of(experiment), experiments=[experiment])
