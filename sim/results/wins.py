"""Counts the head-to-head wins, ties and losses of each pair of policies in a sweep.

Each pair is compared once per combination of the sweep's non-policy axes, seed by seed on the sweep's metric
(`sim.results.judging.judge`):

- won, lost: The mean difference is at least 1 %, and its 95 % interval excludes 0.
- tied: The mean difference is below 1 %, and the interval extends at most 1 % to either side.
- undecided: More seeds are needed, or the difference is within the cost model's error.

A comparison is skipped if the policies did unequal work (`sim.results.judging`) or trained on different data.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations
from math import isfinite
from typing import Final

import numpy as np

from sim.results.judging import MARGIN_PERCENT, Outcome, outcome_of
from sim.results.labels import label
from sim.results.regret import MAKESPAN, Sweep, policy_axis
from sim.results.stats import PairedDifference, direction, paired_difference
from sim.results.text import MAX_WIDTH, columns_of_text


@dataclass(frozen=True, slots=True)
class Duel:
    """A head-to-head comparison of two policies at fixed values of the other sweep axes.

    Attributes:
        difference_percent: How much higher the metric is for policy `first` than for `second`.
        half_width_percent: The confidence interval's half-width, or NaN for one seed or identical runs.
    """

    first: str
    second: str
    others: Mapping[str, str]
    outcome: Outcome
    difference_percent: float
    half_width_percent: float


def compared_metric(sweep: Sweep) -> str:
    """Return the sweep's metric, or the makespan if neither higher nor lower values are better."""
    return sweep.file.metric if direction(sweep.file.metric) != "neutral" else MAKESPAN


def duels(sweep: Sweep) -> list[Duel]:
    """Compare every ordered pair of policies head to head, at each combination of the other sweep axes.

    A pair is skipped if it shares no seed, did unequal work or trained on different data.
    """
    axis, metric = policy_axis(sweep), compared_metric(sweep)
    if not axis or metric not in sweep.frame:
        return []
    others = [name for name in sweep.axes if name != axis]
    frame, seeds = sweep.frame, sweep.file.seeds
    by_pair = [
        paired_difference(frame[frame[axis].isin(pair)], metric, axis, pair[1], others, seeds)
        for pair in combinations(sweep.file.axes[axis], 2)
    ]
    return [
        duel for case in zip(*by_pair, strict=True) for row in case for duel in _compare_both_ways(sweep, row)
    ]


_REVERSED_OUTCOME: Final[dict[Outcome, Outcome]] = {"won": "lost", "lost": "won"}


def _compare_both_ways(sweep: Sweep, row: PairedDifference) -> list[Duel]:
    """Return A-versus-B and B-versus-A results, or [] if the two policies cannot be compared.

    Both results come from a single comparison, so they mirror each other.
    """
    arms = row.points[1], row.points[0]
    if not row.num_pairs or sweep.unequal_work(*arms, row.metric) or sweep.trains_on_other_data(*arms):
        return []
    found = sweep.judgement(*row.points, row.metric)
    percent, width = found.percent, (found.statistics["high_percent"] - found.statistics["low_percent"]) / 2
    outcome = outcome_of(found.verdict, percent, width)
    return [
        Duel(row.point, row.baseline_point, row.others, outcome, percent, width),
        Duel(
            row.baseline_point,
            row.point,
            row.others,
            _REVERSED_OUTCOME.get(outcome, outcome),
            -percent,
            width,
        ),
    ]


def win_rows(sweep: Sweep, found: list[Duel]) -> list[list[str]]:
    """Return the rows of the policy-versus-policy win matrix, header first.

    Entries read won-tied-lost for row against column, with `?n` for n undecided cases.
    """
    points = [p for p in sweep.file.axes.get(policy_axis(sweep), []) if any(d.first == p for d in found)]
    if len(points) < 2:
        return []
    counts: dict[tuple[str, str], Counter[Outcome]] = {}
    for duel in found:
        counts.setdefault((duel.first, duel.second), Counter())[duel.outcome] += 1
    rows = [["", *points]]
    for first in points:
        rows.append([first, *(_cell(counts.get((first, second)), first == second) for second in points)])
    return rows


def _cell(count: Counter[Outcome] | None, is_self: bool) -> str:
    if is_self or count is None:
        return "." if is_self else "-"
    text = f"{count['won']}-{count['tied']}-{count['lost']}"
    return f"{text} ?{count['undecided']}" if count["undecided"] else text


def win_title(sweep: Sweep) -> str:
    """Return the title of the win matrix."""
    return (
        f"won-tied-lost at {MARGIN_PERCENT:g} % of {label(compared_metric(sweep)).name}, row against column"
    )


def win_notes(found: list[Duel]) -> list[str]:
    """Return footnotes on the confidence intervals' widths, since wide ones leave wins undecided."""
    widths = [duel.half_width_percent for duel in found[::2] if isfinite(duel.half_width_percent)]
    if not widths:
        return [
            "one pair of seeds gives no interval, nor do seeds that repeat one run, so nothing but equal runs is "
            "decided: run more seeds, on a workload that they change"
        ]
    wide = sum(width >= MARGIN_PERCENT for width in widths)
    return [
        f"half the width of the paired 95 % intervals: median {np.median(widths):.2f} %, largest "
        f"{max(widths):.2f} %; {wide} of {len(widths)} are {MARGIN_PERCENT:g} % or more",
        "?n: n cases undecided (a difference below the interval's width or the error of the costs)",
    ]


def win_lines(rows: list[list[str]]) -> list[str]:
    """Format the win matrix as text, split into blocks of columns if wider than `MAX_WIDTH`."""
    lines: list[str] = []
    start = 1
    while start < len(rows[0]):
        end = len(rows[0])
        while True:
            block = columns_of_text([[row[0], *row[start:end]] for row in rows], left=1, max_cell=24)
            if end == start + 1 or max(map(len, block)) <= MAX_WIDTH:
                break
            end -= 1
        lines += block if not lines else ["", *block]
        start = end
    return lines
