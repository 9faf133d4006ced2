"""Who wins: for each pair of policies, in how many cases one is better, as good, or worse than the other.

A case is a combination of the points of the other axes. In each, the two are compared seed by seed on the sweep's
metric (`sim.results.stats.difference_of_pairs`), and

    won, lost     the mean difference is 1 % or more and its 95 % interval leaves 0 out
    tied          the mean difference is below 1 %, and the interval is no wider than 1 % to either side
    undecided     the seeds do not tell: run more of them; or the difference is within the error of the costs

Two policies that did unequal work (`sim.results.work`) or trained on different data are not compared in that case.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Final

import numpy as np

from sim.results._verdicts import MARGIN_PERCENT, Outcome, final_verdict, outcome_of
from sim.results.labels import label
from sim.results.regret import MAKESPAN, Sweep, policy_axis
from sim.results.stats import difference_of_pairs, direction
from sim.results.text import MAX_WIDTH, columns_of_text


@dataclass(frozen=True, slots=True)
class Duel:
    """`first` against `second` in one case. difference_percent: of the metric, first over second; half_width_percent:
    of its interval (nan for one seed)."""

    first: str
    second: str
    others: Mapping[str, str]
    outcome: Outcome
    difference_percent: float
    half_width_percent: float


def compared_metric(sweep: Sweep) -> str:
    """The sweep's metric, or the makespan where no direction of that is better."""
    return sweep.file.metric if direction(sweep.file.metric) != "neutral" else MAKESPAN


def duels(sweep: Sweep) -> list[Duel]:
    """Every ordered pair of policies in every case that both have a seed of."""
    axis, metric = policy_axis(sweep), compared_metric(sweep)
    if not axis or metric not in sweep.frame:
        return []
    others = [name for name in sweep.axes if name != axis]
    found: list[Duel] = []
    grouped = sweep.frame.groupby(others, sort=False) if others else [((), sweep.frame)]
    for key, part in grouped:
        place = dict(zip(others, map(str, key), strict=True))
        values = {
            point: part[part[axis] == point]
            .set_index("seed")[metric]
            .reindex(sweep.file.seeds)
            .to_numpy(float)
            for point in sweep.file.axes[axis]
        }
        points = list(values)
        for i, first in enumerate(points):
            for second in points[i + 1 :]:
                arms = place | {axis: first}, place | {axis: second}
                if not sweep.unequal_work(*arms, metric) and not sweep.trains_on_other_data(*arms):
                    margin = sweep.cost_margin_percent(*arms, metric)
                    found += _duel(first, second, place, values[first], values[second], metric, margin)
    return found


_TURNED: Final[dict[Outcome, Outcome]] = {
    "won": "lost",
    "lost": "won",
    "tied": "tied",
    "undecided": "undecided",
}


def _duel(
    first: str,
    second: str,
    place: Mapping[str, str],
    mine: np.ndarray,
    theirs: np.ndarray,
    metric: str,
    margin: float = 0.0,
) -> list[Duel]:
    """One comparison, told from both sides; none where no seed has both."""
    both = np.isfinite(mine) & np.isfinite(theirs)
    if not both.any():
        return []
    fields = difference_of_pairs(theirs[both], mine[both], direction(metric))
    percent = fields["relative_percent"]
    width = (fields["high_percent"] - fields["low_percent"]) / 2
    verdict, _ = final_verdict(fields["verdict"], percent, margin)
    outcome = outcome_of(verdict, percent, width)
    return [
        Duel(first, second, place, outcome, percent, width),
        Duel(second, first, place, _TURNED[outcome], -percent, width),
    ]


def win_rows(sweep: Sweep, found: list[Duel]) -> list[list[str]]:
    """Cells of the matrix, the head first: row against column as won-tied-lost, `?n` for n undecided cases."""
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
    """What the matrix is of."""
    return (
        f"won-tied-lost at {MARGIN_PERCENT:g} % of {label(compared_metric(sweep)).name}, row against column"
    )


def win_notes(found: list[Duel]) -> list[str]:
    """How wide the intervals are, so that a reader sees what they could tell."""
    widths = [duel.half_width_percent for duel in found[::2] if isfinite(duel.half_width_percent)]
    if not widths:
        return ["one pair of seeds gives no interval, so nothing but equal runs is decided: run more seeds"]
    wide = sum(width >= MARGIN_PERCENT for width in widths)
    return [
        f"half the width of the paired 95 % intervals: median {np.median(widths):.2f} %, largest "
        f"{max(widths):.2f} %; {wide} of {len(widths)} are {MARGIN_PERCENT:g} % or more",
        "?n: n cases undecided (a difference below the interval's width or the error of the costs)",
    ]


def win_lines(rows: list[list[str]]) -> list[str]:
    """The matrix as text of at most `MAX_WIDTH` columns, in blocks of columns where it is wider."""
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
