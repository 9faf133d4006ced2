"""The throughput ratios between benchmarked methods, and the tables and footnotes that show them."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import exp, isnan
from typing import Any, Final

import numpy as np
import pandas as pd

from libra.core.asynchrony import in_words
from libra.core.names import listed
from libra.record.frames import Frame
from libra.record.summary.text import Metrics
from sim.benchmarking.suite import BASELINE, Scenario
from sim.results.data.job_differences import OUTCOME
from sim.results.judging import Outcome, outcome_of, seeds_are_copies
from sim.results.stats import difference_of_pairs
from sim.results.text import columns_of_text

THROUGHPUT: Final = "trained_tokens_per_s"
COMPARED: Final = [THROUGHPUT, *OUTCOME]
_RELATIVE_TOLERANCE: Final = 1e-9
"""The relative tolerance for floating-point differences between machines."""

Table = list[list[str]]

LEGEND: Final = (
    f"Trained tokens per second over {BASELINE}'s, in each method's best setup.",
    "*: trained on other data, or broke a rule. ~: a mechanism never acted. -: cannot run in this scenario. "
    "Other data: the untrained share plus the length bias, in the worst scenario.",
    "Verdict: against the scenario's highest ratio on the same data; tied is within 1 %, or not apart in longer "
    "runs on other seeds, and undecided needs more seeds.",
    "Staleness: the mean, in versions. Spread: the largest mean length of a step over the smallest.",
    "Bound: the share of the most that the scenario allows in any layout, which may be unreachable.",
)
MORE: Final = "All methods and notes: details() in Python, --details in a command, or the report."
_NUMBER: Final = re.compile(r"(?<![\w.])\d[\d,.]*( to \d[\d,.]*)?")


@dataclass(frozen=True, slots=True)
class Ratio:
    """A throughput ratio's geometric mean over seeds, with its 95 % confidence interval (NaN for one seed)."""

    mean: float
    low: float
    high: float
    verdict: Outcome


def paired_ratio(scenarios: Sequence[tuple[Frame, Frame]]) -> Ratio:
    """Return a method's throughput relative to a baseline's, as a geometric mean over scenarios.

    Args:
        scenarios: For each scenario, the method's and the baseline's metrics, indexed by seed.
    """
    own, rival = (_mean_logarithm(runs) for runs in zip(*scenarios, strict=True))
    if all(seeds_are_copies(_pairs(*each)) for each in scenarios):
        own, rival = own[:1], rival[:1]
    found = difference_of_pairs(rival, own, "higher")
    mean, low, high = (exp(found[name]) for name in ("difference", "low", "high"))
    return Ratio(mean, low, high, outcome_of(found["verdict"], 100 * (mean - 1), 100 * (high - low) / 2))


def are_same_runs(own: Frame, rival: Frame) -> bool:
    """Return whether two methods' throughput, time and work match, up to rounding, on every seed in `own`."""
    first, second = (runs.reindex(index=own.index, columns=COMPARED).to_numpy(float) for runs in (own, rival))
    return np.allclose(first, second, rtol=_RELATIVE_TOLERANCE, atol=0, equal_nan=True)


def _pairs(own: Frame, rival: Frame) -> list[tuple[Metrics, Metrics]]:
    return [(own.loc[seed].to_dict(), rival.loc[seed].to_dict()) for seed in own.index]


def _mean_logarithm(scenarios: Sequence[Frame]) -> np.ndarray:
    return np.log(pd.concat([runs[THROUGHPUT] for runs in scenarios], axis=1).to_numpy(float)).mean(axis=1)


def aligned(table: Table) -> list[str]:
    return columns_of_text(table, 1, max_cell=60)


def short_legend(frame: Frame) -> list[str]:
    """Return the legend for the throughput ratios, explaining the `*` and `~` marks only if they occur."""
    cells = [_cell(row) for row in frame.to_dict("records")]
    has_marks = any(cell[-1] in "*~" for cell in cells)
    return list(LEGEND[: 2 if has_marks else 1])


def sample_line(scenarios: Sequence[Scenario]) -> str:
    """Return a sentence stating how many training steps the scenarios run, and on which seeds."""
    steps = sorted({setup["total_steps"] for each in scenarios for setup in each.setups.values()})
    length = " to ".join(dict.fromkeys(map(str, steps[:1] + steps[-1:])))
    seeds = sorted({seed for each in scenarios for seed in each.seeds[1:]})
    return f"Runs have {length} steps. Intervals are paired over these seeds: {', '.join(map(str, seeds))}."


def entry_lines(
    names: Sequence[str],
    switches: Mapping[str, Mapping[str, Any]],
    differences: Mapping[str, str],
    rivals: Mapping[str, str],
) -> Iterator[str]:
    """Yield sentences on the settings added to the user's method, and how it differs from the best references.

    Args:
        names: The method's name with the added settings, if any, then its original name.
        switches: The added settings, by scenario.
        differences: The remaining differences, by scenario.
        rivals: The best reference method, by scenario.
    """
    places: dict[str, list[str]] = {}
    for scenario, added in switches.items():
        keys = listed(f"{key}={json.dumps(value)}" for key, value in added.items())
        places.setdefault(f"{names[0]} is {names[-1]} with {keys}, as the best reference has", []).append(
            scenario
        )
    for scenario, difference in differences.items():
        places.setdefault(f"{names[0]} differs from {rivals[scenario]} {difference}", []).append(scenario)
    for line, scenarios in places.items():
        yield f"{line}." if len(scenarios) == len(differences) else f"In {listed(scenarios)}, {line}."


def overviews(
    track: str, frame: Frame, means: Mapping[str, Ratio], *, with_age: bool = False
) -> Iterator[Table]:
    """Yield up to two tables for a group of scenarios (`track`): the ranked methods, and those that broke a rule.

    Methods that all of these scenarios reject are left to the footnotes.

    Args:
        with_age: Add staleness and length bias columns, for scenarios in which methods choose their
            staleness.
    """
    frame = frame[frame["method"].isin(frame.loc[frame["status"] != "refused", "method"])]
    titles = {True: in_words(track).capitalize(), False: "Not ranked"}
    for is_ranked, title in titles.items():
        if len(part := frame[frame["is_ranked"] == is_ranked]):
            table = _overview(title, part, means)
            yield _with_staleness_columns(table, part) if with_age else table


def details(frame: Frame, *, with_throughput: bool = False, is_ordered: bool = False) -> Iterator[Table]:
    """Yield a results table for each scenario, sorted fastest first unless `is_ordered`.

    `with_throughput` adds a column of tokens per second.
    """
    for scenario, part in frame[frame["status"] == "finished"].groupby("scenario", sort=False):
        head = [
            f"In {scenario}",
            "Setup",
            "Ratio",
            "95 % interval",
            "Verdict",
            "Staleness",
            "Spread",
            "Bound",
        ]
        rows = (part if is_ordered else part.sort_values("speedup", ascending=False)).to_dict("records")
        table = [head, *map(_details, rows)]
        if with_throughput:
            for cells, text in zip(
                table, ["Tokens/s", *(f"{row[THROUGHPUT]:,.0f}" for row in rows)], strict=True
            ):
                cells.insert(head.index("Setup") + 1, text)
        yield table


def _overview(title: str, frame: Frame, means: Mapping[str, Ratio]) -> Table:
    rows = [[title, *frame["scenario"].unique(), "Mean", "95 % interval", "Other data"]]
    for method, own in frame.groupby("method", sort=False):
        mean, worst = means.get(str(method)), own["distortion"].max()
        rows.append(
            [
                str(method)
                + " (oracle)" * bool(own["is_oracle"].any())
                + " (own setup)" * bool(own["changes_setup"].any()),
                *map(_cell, own.to_dict("records")),
                f"{mean.mean:.2f}" if mean else "",
                interval(mean.low, mean.high) if mean else "",
                "" if isnan(worst) else f"{100 * worst:.0f} %",
            ]
        )
    return rows


def _with_staleness_columns(table: Table, frame: Frame) -> Table:
    head, *rows = table
    extended = [[*head, "Mean age", "Length bias"]]
    for cells, (_, own) in zip(rows, frame.groupby("method", sort=False), strict=True):
        age, bias = own["staleness_mean"].mean(), own["length_bias"].mean()
        extended.append([*cells, "", ""] if isnan(age) else [*cells, f"{age:.2f}", f"{100 * bias:+z.1f} %"])
    return extended


def _details(row: dict[Any, Any]) -> list[str]:
    return [
        row["method"],
        "its own" if row["changes_setup"] else row["setup"],
        _cell(row),
        interval(row["speedup_low"], row["speedup_high"]),
        row["verdict"],
        f"{row['staleness_mean']:.2f}",
        f"{row['step_length_spread']:.1f}",
        "" if isnan(row["bound_share"]) else f"{100 * row['bound_share']:.0f} %",
    ]


def _cell(row: dict[Any, Any]) -> str:
    if row["status"] != "finished":
        return "failed" if row["status"] == "failed" else "-"
    return f"{row['speedup']:.2f}{'' if row['is_undistorted'] else '*'}{'~' if row['never_acted'] else ''}"


def interval(low: float, high: float) -> str:
    """Format a confidence interval, or return "none" if it is undefined."""
    return "none" if isnan(low) else f"{low:.2f} to {high:.2f}"


def ending(own: Frame, mean: Ratio) -> str:
    """Return the closing clause of a sentence on a method's speedup: its verdict, or why it is not comparable.

    `own` contains the method's result rows.
    """
    if not own["is_undistorted"].all():
        return ", but it trains on other data."
    if own["is_oracle"].any():
        return ", but it knows the future."
    if own["changes_setup"].any():
        return ", but on a setup of its own."
    return f"; verdict: {mean.verdict}{', with a caveat' if own['caveats'].any() else ''}."


def remarks(frame: Frame) -> Iterator[str]:
    """Yield footnotes on each method's rule violations, failed runs and unused features.

    A footnote that applies to several scenarios appears once.
    """
    places: dict[tuple[str, str, str], list[str]] = {}
    for row in frame.to_dict("records"):
        lost = "lost a setup" if row["status"] == "finished" else row["status"]
        for column, what in (
            ("broken_rule", "broke a rule"),
            ("cause", lost),
            ("never_acted", "is marked ~"),
        ):
            for line in row[column].splitlines():
                message = line.removeprefix(f"{row['scenario']}: ")
                places.setdefault((row["method"], what, message), []).append(row["scenario"])
    for (method, what, line), scenarios in places.items():
        yield f"{method} {what} in {', '.join(scenarios)}: {line}"


def caveat_lines(frame: Frame) -> Iterator[str]:
    """Yield each caveat once, with the methods that have it in any scenario."""
    methods: dict[str, dict[str, None]] = {}
    for row in frame.to_dict("records"):
        for line in row["caveats"].splitlines():
            methods.setdefault(line, {})[row["method"]] = None
    for line, names in methods.items():
        yield f"Caveat for {', '.join(names)}: {line}."


def warning_lines(warnings: Sequence[tuple[str, str, str]]) -> Iterator[str]:
    """Yield one line per warning, merging those that differ only in their numbers into the first.

    Args:
        warnings: (method, run, text) tuples.
    """
    alike: dict[str, list[tuple[str, str, str]]] = {}
    for each in warnings:
        alike.setdefault(_NUMBER.sub("", each[2]), []).append(each)
    for (method, run, text), *others in alike.values():
        methods = ", ".join(dict.fromkeys(each[0] for each in others))
        more = f" and {len(others)} more of {methods}" if others else ""
        yield f"Warning in {method}'s run of {run}{more}: {text}"
