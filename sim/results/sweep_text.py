"""Formats a sweep's results as a short summary (text or HTML) or as detailed text."""

from libra.results.run import RecordedRun
from sim.results.explaining import explanation
from sim.results.explaining.fairness import difference_lines, reservations
from sim.results.explaining.summary import duration_line, wrapped
from sim.results.explaining.sweep import ExplainedSweep
from sim.results.labels import label, sentence
from sim.results.regret import REGRET_TITLE, regret_notes, regret_rows
from sim.results.stats import PairedDifference
from sim.results.table import has_estimates, sweep_footnotes, sweep_rows, verdict_notes
from sim.results.text import fit_columns, markup, paragraphs
from sim.results.wins import duels, win_lines, win_notes, win_rows, win_title

_MAIN_COLUMNS = 5
"""The number of summary columns after the axes: metric, difference, interval, verdict and seed count."""


def answer(sweep: ExplainedSweep[RecordedRun], basis: str) -> str:
    """Return a sweep's short text summary: the main table, caveats, and which variant wins and why.

    Args:
        basis: A line to include that describes the simulated setup and its cost models.
    """
    rows = _main_rows(sweep)
    table = fit_columns(rows, left=len(sweep.axes), keep=len(rows[0])) if rows else ["no cell has finished"]
    return _joined([_title(sweep), *table, *wrapped(_notes(sweep, basis))], wrapped(_conclusion(sweep)))


def answer_html(sweep: ExplainedSweep[RecordedRun], basis: str) -> str:
    """Return a sweep's short summary as HTML, with `basis` as the line that describes the setup."""
    head, *rows = _main_rows(sweep) or [["status"], ["no cell has finished"]]
    table = markup(head, rows, caption=_title(sweep), left=len(sweep.axes))
    return table + paragraphs([*_notes(sweep, basis), " ".join(filter(None, _conclusion(sweep)))])


def details(sweep: ExplainedSweep[RecordedRun]) -> str:
    """Return all of a sweep's result tables and notes as text."""
    rows = sweep_rows(sweep)
    if not rows:
        return "\n".join([_title(sweep), "no cell has finished", *sweep_footnotes(sweep)])
    lines = fit_columns(rows, left=len(sweep.axes), keep=len(sweep.axes) + _MAIN_COLUMNS)
    return _joined(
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
        wrapped(f"warning: {line}" for line in sweep.warnings),
    )


def _joined(*blocks: list[str]) -> str:
    return "\n\n".join("\n".join(block) for block in blocks if block)


def _title(sweep: ExplainedSweep[RecordedRun]) -> str:
    count = len(sweep.file.seeds)
    metric = label(sweep.file.metric).text + ", estimated" * has_estimates(sweep)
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
        *verdict_notes(sweep),
        *(f"warning: {line}" for line in sweep.warnings),
    ]


def _duration_lines(sweep: ExplainedSweep[RecordedRun]) -> list[str]:
    """Say how long the job takes with the featured variant, or else with the baseline."""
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
