"""Formats a sweep's results as a short summary (text or HTML) or as detailed text.

The text counts the wins, ties and losses of each pair of routing policies. Each pair is compared once per combination
of the sweep's non-policy axes, seed by seed on the sweep's metric (`sim.results.judging.judge`):

- won, lost: The mean difference is at least 1 %, and its 95 % interval excludes 0.
- tied: The mean difference is below 1 %, and the interval extends at most 1 % to either side.
- undecided: More seeds are needed, or the difference is within the cost model's error.

A comparison is skipped if the policies did unequal work (`sim.results.judging`) or trained on different data.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations, islice
from math import isfinite
from typing import Final

import numpy as np

from libra.core.presenting import warning_lines
from libra.results.run import RecordedRun
from sim.results.compared_sweep import JudgedSweep
from sim.results.data.sweep_files import points_in_order
from sim.results.explaining import explanation
from sim.results.explaining.summary import duration_line, wrapped
from sim.results.explaining.sweep import ExplainedSweep, difference_lines, reservations
from sim.results.judging import MARGIN_PERCENT, Outcome, margin_caveat, outcome_of
from sim.results.labels import HEADLINE, difference, interval, label, number, sentence
from sim.results.regret import MAKESPAN, REGRET_TITLE, policy_axis, regret_notes, regret_rows
from sim.results.stats import (
    DECIDED,
    MIN_BOOTSTRAP_PAIRS,
    PairedDifference,
    direction,
    mean_interval,
    paired_difference,
)
from sim.results.text import MAX_WIDTH, columns_of_text, fit_columns, joined, markup, paragraphs

_MAIN_COLUMNS = 5
"""The number of summary columns after the axes: metric, difference, interval, verdict and seed count."""

_MAX_CAUSES: Final = 3


def answer(sweep: ExplainedSweep[RecordedRun], basis: str) -> str:
    """Return a sweep's short text summary: the main table, caveats, and which variant wins and why.

    Args:
        basis: A line to include that describes the simulated setup and its cost models.
    """
    rows = _main_rows(sweep)
    table = fit_columns(rows, left=len(sweep.axes), keep=len(rows[0])) if rows else ["no cell has finished"]
    return joined([_title(sweep), *table, *wrapped(_notes(sweep, basis))], wrapped(_conclusion(sweep)))


def answer_html(sweep: ExplainedSweep[RecordedRun], basis: str) -> str:
    """Return a sweep's short summary as HTML, with `basis` as the line on its GPUs, model and workload."""
    head, *rows = _main_rows(sweep) or [["status"], ["no cell has finished"]]
    table = markup(head, rows, caption=_title(sweep), left=len(sweep.axes))
    return table + paragraphs([*_notes(sweep, basis), " ".join(filter(None, _conclusion(sweep)))])


def details(sweep: ExplainedSweep[RecordedRun]) -> str:
    """Return all of a sweep's result tables and notes as text."""
    rows = sweep_rows(sweep)
    if not rows:
        return "\n".join([_title(sweep), "no cell has finished", *sweep_footnotes(sweep)])
    lines = fit_columns(rows, left=len(sweep.axes), keep=len(sweep.axes) + _MAIN_COLUMNS)
    return joined(
        [
            _title(sweep),
            *lines,
            *wrapped(_duration_lines(sweep)),
            *wrapped([*sweep_footnotes(sweep), sweep.setup, *sweep.job_summary.splitlines(), sweep.costs]),
            *wrapped(difference_lines(sweep)),
        ],
        _regret_and_win_lines(sweep),
        _explanation_lines(sweep),
        wrapped(sweep.description.splitlines()),
        wrapped(warning_lines(sweep.warnings)),
    )


def _title(sweep: ExplainedSweep[RecordedRun]) -> str:
    count = len(sweep.file.seeds)
    metric = label(sweep.file.metric).text + ", estimated" * _has_estimates(sweep)
    return f"{sweep.name}: {metric}, mean over {count} seed{'s' if count > 1 else ''}"


def _main_rows(sweep: ExplainedSweep[RecordedRun]) -> list[list[str]]:
    return [row[: len(sweep.axes) + _MAIN_COLUMNS] for row in sweep_rows(sweep)]


def _notes(sweep: ExplainedSweep[RecordedRun], basis: str) -> list[str]:
    more = "more: details() in Python, --details in a command, or the report"
    return [
        *_duration_lines(sweep),
        basis,
        *sweep.job_summary.splitlines(),
        *difference_lines(sweep),
        more,
        *_verdict_notes(sweep),
        *warning_lines(sweep.warnings),
    ]


def _duration_lines(sweep: ExplainedSweep[RecordedRun]) -> list[str]:
    """Describe the job's duration with the variant that the summary highlights, or with the baseline if none."""
    row = explanation.featured(sweep)
    point = row.points[1] if row else sweep.complete_point()
    duration = duration_line([run.record for run in sweep.runs(point)])
    return [f"with {sweep.arm_name(point)}, {duration}" if sweep.axes else duration] * bool(duration)


def _conclusion(sweep: ExplainedSweep[RecordedRun]) -> list[str]:
    """Return the closing sentences of a sweep's summary: one comparison's verdict, cause and caveats.

    The comparison is the one that `explanation.featured` picks, or else the first.
    """
    row = explanation.featured(sweep) or next(iter(sweep.differences()), None)
    if row is None:
        return []
    verdict = f"{sentence(row)} {row.across_costs}".rstrip()
    return [verdict, cause_of(sweep, row), *reservations(sweep, row)]


def cause_of(sweep: ExplainedSweep[RecordedRun], row: PairedDifference) -> str:
    """Explain what causes a variant's difference from its baseline.

    Return "" if there is no difference beyond seed noise, or if the two did different amounts of work.
    """
    is_chance = row.verdict == "undecided" and row.method != "none"
    return "" if is_chance or row.verdict in ("equal", "unequal work") else sweep.cause(*row.points)


def _explanation_lines(sweep: ExplainedSweep[RecordedRun]) -> list[str]:
    """Explain the sweep's headline comparison by both variants' GPU time, bottlenecks and training data."""
    row = explanation.featured(sweep)
    points = row.points if row else (sweep.complete_point(),)
    moved = explanation.movers(sweep, row) if row else ""
    lines = wrapped([*(_conclusion(sweep) if row else []), moved and f"moved most: {moved}"])
    if rows := explanation.gpu_time_rows(sweep.gpu_time(points)):
        lines += fit_columns(rows, left=1, keep=len(rows[0]))
    found = [(sweep.arm_name(point), sweep.bottleneck(point)) for point in points]
    lines += wrapped(f"bottleneck of {name}: {limit}" for name, limit in found if limit)
    data = [(sweep.arm_name(point), sweep.training_data(point)) for point in points]
    return lines + wrapped(f"training data of {name}: {text}" for name, text in data if text)


def _regret_and_win_lines(sweep: ExplainedSweep[RecordedRun]) -> list[str]:
    """Format two tables: each routing policy's gap to the ideal makespan, and which policy beats which."""
    regret, found = regret_rows(sweep), duels(sweep)
    lines: list[str] = []
    if regret:
        lines += [REGRET_TITLE, *fit_columns(regret, left=len(sweep.axes), keep=len(sweep.axes) + 4)]
    lines += regret_notes(sweep)
    wins = win_rows(sweep, found)
    if wins:
        lines += ["", win_title(sweep), *win_lines(wins), *wrapped(win_notes(found))]
    return lines


def _has_estimates(sweep: JudgedSweep[RecordedRun]) -> bool:
    """Return whether any of a sweep's simulations stopped early and extrapolated its metrics."""
    return "is_estimate" in sweep.frame and bool(sweep.frame["is_estimate"].eq(1).any())


def sweep_rows(sweep: JudgedSweep[RecordedRun]) -> list[list[str]]:
    """Return the rows of a sweep's comparison table, header first, or [] if no run has finished.

    Column `n` counts the seeds in each mean.
    """
    left_out = sweep.file.metric, "makespan_s" if _has_estimates(sweep) else "job_hours"
    extra = [name for name in HEADLINE if name in sweep.metrics and name not in left_out]
    shown = label(sweep.file.metric)
    compared = {(row.axis, _key(sweep, row)): row for row in sweep.differences()}
    marks = {
        (metric, row.axis, _key(sweep, row))
        for metric in extra
        for row in sweep.differences(metric)
        if row.verdict in DECIDED
    }
    columns = [*sweep.other_axes, sweep.axis] if sweep.axis else []
    head = [*columns, shown.unit or shown.name, "difference", "95 % interval", "verdict", "n"]
    rows = [head + [HEADLINE[metric] for metric in extra]]
    for point in points_in_order(sweep.file, sweep.axis):
        cells = sweep.at(point)
        values = cells[sweep.file.metric].dropna().to_numpy(dtype=np.float64)
        row = compared.get((sweep.axis, tuple(point.values())))
        own = [number(mean_interval(values).mean * shown.scale)]
        if row is not None:
            own += [
                difference(row),
                interval(row),
                row.verdict if row.method != "none" or row.caveat else "-",
            ]
        else:
            own += ["baseline" if sweep.file.baseline else "-", "", ""]
        is_unpaired = row is not None and 0 < row.num_pairs < len(values)
        own.append(f"{len(values)} ({row.num_pairs} paired)" if row and is_unpaired else str(len(values)))
        for metric in extra:
            mark = "*" if (metric, sweep.axis, tuple(point.values())) in marks else " "
            own.append(number(float(cells[metric].mean()) * label(metric).scale) + mark)
        rows.append([*(point[axis] for axis in columns), *own])
    return rows if sweep.frame["status"].eq("finished").any() else []


def sweep_footnotes(sweep: JudgedSweep[RecordedRun]) -> list[str]:
    """Return the footnotes for a sweep's comparison table."""
    notes: list[str] = []
    rows = sweep.differences()
    if rows:
        against = ", ".join(f"{axis}={point}" for axis, point in sweep.file.baseline.items())
        side = direction(sweep.file.metric)
        better = f"; {side} is better" if side != "neutral" else ""
        notes.append(f"difference: mean of paired differences over seeds, against {against}{better}")
        methods = {row.method for row in rows}
        if "student t" in methods:
            notes.append(f"interval: Student t, because a bootstrap needs {MIN_BOOTSTRAP_PAIRS} pairs")
        if "estimates" in methods:
            notes.append("interval: that of the estimates, where it is narrower than that of the seeds")
        if any(row.verdict.endswith("other data") for row in rows):
            notes.append(
                "other data: the arm does not train on what its baseline does; the warnings say by how much"
            )
        if any(name in sweep.metrics for name in HEADLINE):
            notes.append("*: the paired difference from the baseline has an interval without 0")
    return notes + _verdict_notes(sweep)


def _verdict_notes(sweep: JudgedSweep[RecordedRun]) -> list[str]:
    """Return the footnotes about inconclusive comparisons and failed, missing or cut-off runs."""
    notes: list[str] = []
    rows = sweep.differences()
    if any(row.method == "none" and row.num_pairs < 2 for row in rows):
        notes.append("one pair of seeds gives no interval: run more seeds for a verdict")
    # Arms have different margins, and one note lists them all.
    margins = sorted(
        {row.margin_percent for row in rows if row.caveat == margin_caveat([row.margin_percent])}
    )
    merged = {margin_caveat([each]): margin_caveat(margins) for each in margins}
    reasons = ((row.verdict, merged.get(row.caveat, row.caveat)) for row in rows if row.caveat)
    notes += [f"{verdict}: no verdict, because {caveat}" for verdict, caveat in dict.fromkeys(reasons)]
    status = sweep.frame["status"].value_counts()
    causes: dict[str, list[str]] = {}
    for cell in sweep.failed:
        causes.setdefault(cell.error.strip().partition("\n")[0], []).append(sweep.cell_name(cell.key))
    for word in ("failed", "missing"):
        if word in status:
            notes.append(f"{status[word]} of {len(sweep.frame)} cells {word}")
    for cause, (first, *rest) in islice(causes.items(), _MAX_CAUSES):
        notes.append(f"failed: {first}{f' and {len(rest)} more' * bool(rest)}: {cause}")
    for word in sorted(set(status.index) - {"finished", "failed", "missing"}):
        limit = " at sim.max_sim_s" if word == "time_limit" else ""
        notes.append(f"{status[word]} of {len(sweep.frame)} cells cut off{limit} ({word}), in no mean")
    return notes


def _key(sweep: JudgedSweep[RecordedRun], row: PairedDifference) -> tuple[str, ...]:
    return tuple(row.point if axis == row.axis else row.others[axis] for axis in sweep.axes)


@dataclass(frozen=True, slots=True)
class Duel:
    """A head-to-head comparison of two routing policies at fixed values of the other sweep axes.

    Attributes:
        outcome: How policy `first` fares against `second`.
        half_width_percent: The confidence interval's half-width, or NaN for one seed or identical runs.
    """

    first: str
    second: str
    others: Mapping[str, str]
    outcome: Outcome
    half_width_percent: float


def _compared_metric(sweep: JudgedSweep[RecordedRun]) -> str:
    """Return the sweep's metric, or the makespan if neither higher nor lower values are better."""
    return sweep.file.metric if direction(sweep.file.metric) != "neutral" else MAKESPAN


def duels(sweep: JudgedSweep[RecordedRun]) -> list[Duel]:
    """Compare every ordered pair of routing policies, at each combination of the other sweep axes.

    A pair is skipped if it shares no seed, did unequal work or trained on different data.
    """
    axis, metric = policy_axis(sweep), _compared_metric(sweep)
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


def _compare_both_ways(sweep: JudgedSweep[RecordedRun], row: PairedDifference) -> list[Duel]:
    """Return A-versus-B and B-versus-A results, or [] if the two policies cannot be compared.

    Both results come from a single comparison, so they mirror each other.
    """
    arms = row.points[1], row.points[0]
    if not row.num_pairs or sweep.unequal_work(*arms, row.metric) or sweep.trains_on_other_data(*arms):
        return []
    found = sweep.judgement(*row.points, row.metric)
    width = (found.statistics["high_percent"] - found.statistics["low_percent"]) / 2
    outcome = outcome_of(found.verdict, found.percent, width)
    return [
        Duel(row.point, row.baseline_point, row.others, outcome, width),
        Duel(row.baseline_point, row.point, row.others, _REVERSED_OUTCOME.get(outcome, outcome), width),
    ]


def win_rows(sweep: JudgedSweep[RecordedRun], found: list[Duel]) -> list[list[str]]:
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


def win_title(sweep: JudgedSweep[RecordedRun]) -> str:
    """Return the title of the win matrix."""
    return (
        f"won-tied-lost at {MARGIN_PERCENT:g} % of {label(_compared_metric(sweep)).name}, row against column"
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
