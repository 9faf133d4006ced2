"""Builds the text and tables of the HTML report."""

from collections.abc import Iterator, Mapping
from math import nan
from types import MappingProxyType
from typing import Final

from libra.record.frames import step_times
from libra.record.summary.data_text import describe_data
from libra.results.sources import source_rows
from libra.system.secrets.removing import without_secrets
from sim.results.data.conditions import setup_line
from sim.results.explaining.explanation import featured, gpu_time_rows, movers
from sim.results.explaining.fairness import difference_lines, reservations
from sim.results.labels import HEADLINE, label, number, sentence
from sim.results.regret import BOUND, LOOSE_BOUND, regret_notes, regret_rows
from sim.results.report import page
from sim.results.report.plans import plan_sections
from sim.results.shown_run import ShownRun
from sim.results.shown_sweep import AnySweep, ShownSweep
from sim.results.stats import DECIDED
from sim.results.sweep_text import cause_of
from sim.results.text import markup, paragraphs
from sim.results.wins import duels, win_notes, win_rows, win_title
from sim.runner.endings import FINISHED

MAX_SENTENCES: Final = 12
MAX_STEPS: Final = 200
_NO_FIGURES: Final[Mapping[str, str]] = MappingProxyType({})


def sweep_sections(sweep: AnySweep, figures: Mapping[str, str] = _NO_FIGURES) -> Iterator[str]:
    """Yield the HTML sections of a sweep's report, from the conclusions down to individual runs.

    `figures` has the figures' HTML by page section, such as "timelines".
    """
    yield page.lead(sweep.setup)
    yield from map(page.lead, sweep.job_summary.splitlines())
    yield page.lead(_describe_grid(sweep))
    yield page.lead(sweep.costs)
    yield paragraphs(sweep.description.splitlines())
    yield page.warnings(sweep.warnings)
    yield page.section("Differences from the baseline", figures.get("differences", ""), *_verdicts(sweep))
    yield page.section("Why", *_explanation_parts(sweep, figures.get("gpu_time", "")))
    yield page.section("Comparison", _comparison(sweep), page.notes(sweep.footnotes()))
    yield page.section("Failed cells", _failed(sweep))
    yield page.section("Timelines of one seed", figures.get("timelines", ""))
    yield page.section("Decisions on that seed", figures.get("decisions", ""))
    yield page.section("Figures", figures.get("figures", ""))
    yield from _policies(sweep, figures.get("regret", ""))
    yield page.section("Cells", _cells(sweep))


def _verdicts(sweep: AnySweep) -> Iterator[str]:
    """Yield HTML that lists the comparisons with the baseline.

    The one that `featured` picks comes first, then those with a decided verdict, in grid order.
    """
    first = featured(sweep)
    ordered = sorted(sweep.differences(), key=lambda row: (row is not first, row.verdict not in DECIDED))
    shown = ordered[:MAX_SENTENCES]
    moved = [text and f"Moved most: {text}." for text in (movers(sweep, row) for row in shown)]
    parts = ([cause_of(sweep, row), text, row.across_costs] for row, text in zip(shown, moved, strict=True))
    details = [" ".join(filter(None, each)) for each in parts]
    if first is not None:
        details[0] = " ".join([details[0], *reservations(sweep, first)]).strip()
    yield page.items([(sentence(row), row.verdict) for row in shown], details)
    yield from map(page.lead, difference_lines(sweep))
    if len(ordered) > MAX_SENTENCES:
        yield page.notes([f"{len(ordered) - MAX_SENTENCES} more comparisons are in the table."])


def _explanation_parts(sweep: AnySweep, figure: str) -> Iterator[str]:
    row = featured(sweep)
    points = row.points if row else (sweep.complete_point(),)
    limits = {f"Bottleneck of {sweep.arm_name(point)}": sweep.bottleneck(point) for point in points}
    data = {f"Training data of {sweep.arm_name(point)}": sweep.training_data(point) for point in points}
    yield page.statements({name: f"{text}." for name, text in (limits | data).items() if text})
    yield figure
    if rows := gpu_time_rows(sweep.gpu_time(points)):
        yield page.scroll(markup(rows[0], rows[1:]))


def _describe_grid(sweep: AnySweep) -> str:
    sizes = [f"{axis}: {', '.join(points)}" for axis, points in sweep.file.axes.items()]
    seeds = len(sweep.file.seeds)
    text = "; ".join([*sizes, f"{seeds} seed{'s' if seeds > 1 else ''}"])
    against = ", ".join(f"{axis} {point}" for axis, point in sweep.file.baseline.items())
    metric = label(sweep.file.metric)
    return f"{text}; metric: {metric.text}" + (f"; baseline: {against}" if against else "")


def _comparison(sweep: AnySweep) -> str:
    rows = sweep.rows()
    if not rows:
        return page.notes(["No cell has finished."])
    metrics = {short: label(metric).text for metric, short in HEADLINE.items()}
    head = [metrics.get(name, "seeds" if name == "n" else name) for name in rows[0]]
    column = len(sweep.axes) + 3
    marked = [
        (i, column, row[column]) for i, row in enumerate(rows[1:]) if row[column] in ("better", "worse")
    ]
    left, end = len(sweep.axes), column + 2  # Use two tables, so that no metric needs scrolling.
    tables = [markup(head[:end], (row[:end] for row in rows[1:]), left=left, classes=marked)]
    if head[end:]:
        tables.append(
            markup(head[:left] + head[end:], (row[:left] + row[end:] for row in rows[1:]), left=left)
        )
    return "\n".join(map(page.scroll, tables))


def _policies(sweep: AnySweep, figure: str) -> Iterator[str]:
    """Yield HTML sections on the policies' pairwise wins and regret (makespan above an ideal router's)."""
    rows, found = regret_rows(sweep), duels(sweep)
    wins = win_rows(sweep, found)
    if wins:
        matrix = page.scroll(markup(wins[0], wins[1:], left=1))
        yield page.section("Wins", page.notes([f"{win_title(sweep)}."]), matrix, page.notes(win_notes(found)))
    table = page.scroll(markup(rows[0], rows[1:], left=len(sweep.axes))) if rows else ""
    yield page.section("Regret", figure, table, page.notes(regret_notes(sweep)))


def _failed(sweep: AnySweep) -> str:
    if not sweep.failed:
        return ""
    rows = [[sweep.cell_name(cell.key), cell.error] for cell in sweep.failed]
    return page.scroll(markup(["cell", "error"], rows, left=2))


def _cells(sweep: AnySweep) -> str:
    metrics = [name for name in dict.fromkeys([sweep.file.metric, *HEADLINE]) if name in sweep.metrics]
    head = [*sweep.axes, "seed", "status", *(label(name).text for name in metrics)]
    rows: list[list[str]] = []
    marked: list[tuple[int, int, str]] = []
    for number_of_row, cell in enumerate(sweep.frame.to_dict("records")):
        rows.append(
            [
                *(str(cell[name]) for name in (*sweep.axes, "seed", "status")),
                *(number(cell[name] * label(name).scale) for name in metrics),
            ]
        )
        if cell["status"] not in ("finished", "missing"):
            marked.append((number_of_row, len(sweep.axes) + 1, "failed"))
    table = markup(head, rows, left=len(sweep.axes), classes=marked)
    return f"<details><summary>{len(rows)} cells</summary>{page.scroll(table)}</details>"


def run_sections(run: ShownRun, figures: Mapping[str, str] = _NO_FIGURES) -> Iterator[str]:
    """Yield the HTML sections of a run's report. A real training run also gets learning curves."""
    manifest, learning = run.manifest, figures.get("learning", "")
    yield page.lead(setup_line([run.record]))
    yield from map(page.lead, run.job_summary.splitlines())
    after, is_running = f"after {number(run.record.end_s)} s", manifest["exit_reason"] == "running"
    ending = f"is still running {after}" if is_running else f"ended {after} with {manifest['exit_reason']}"
    yield page.lead(f"One run, seed {manifest.get('seed')}: {'its last attempt ' * bool(learning)}{ending}.")
    yield page.lead("" if learning else run.costs)
    yield page.warnings(run.warnings)
    yield learning
    notes = list(manifest.get("notes", []))
    if manifest["exit_reason"] not in FINISHED and not is_running:
        notes.append("This run was ended before its work was done: its metrics are of an unfinished run.")
    yield page.section("Notes", page.notes(notes)) if learning else page.notes(notes)
    summary = run.record.summary
    bound_s, makespan_s = summary.get(BOUND, summary.get(LOOSE_BOUND, nan)), summary["makespan_s"]
    if bound_s == bound_s:
        yield page.notes(
            [
                f"The makespan is {number(100 * (makespan_s / bound_s - 1))} % over {number(bound_s)} s, "
                "which no schedule of the same batches undercuts."
            ]
        )
    if data := describe_data([run.record.summary]):
        yield page.statements({"Training data": f"{data}."})
    if sources := source_rows(run.record):
        yield page.section(
            "Sources", page.scroll(markup(sources[0], sources[1:])), figures.get("sources", "")
        )
    spent = gpu_time_rows(run.gpu_time())
    yield page.section(
        "Where the time went",
        page.statements({"Bottleneck": f"{run.bottleneck}."} if run.bottleneck else {}),
        figures.get("gpu_time", ""),
        page.scroll(markup(spent[0], spent[1:])) if spent else "",
    )
    yield page.section("Figures", figures.get("figures", ""), figures.get("timelines", ""))
    yield page.section("Decisions", figures.get("decisions", ""))
    rows = [list(row) for row in run.figures().itertuples(index=False)]
    table = markup(
        ["metric", "value", "meaning"], rows, left=1, classes=[(i, 2, "wrap") for i in range(len(rows))]
    )
    table = page.scroll(table)
    yield page.section(
        "Metrics", page.details(f"{len(rows)} metrics of the last attempt", table) if learning else table
    )
    if run.is_full:
        yield from plan_sections(run)
    if run.is_full and len(run.train_steps):
        yield page.section("Train steps", _steps(run))


def _steps(run: ShownRun) -> str:
    steps = step_times(run.record)
    head = ["version"] + [
        label(name).text if name == "tail_share" else name.replace("_s", " [s]").replace("_", " ")
        for name in steps.columns
    ]
    rows = [
        [
            str(version),
            *(number(float(value) * (100.0 if name == "tail_share" else 1.0)) for name, value in row.items()),
        ]
        for version, row in steps.head(MAX_STEPS).iterrows()
    ]
    rest = [f"The first {MAX_STEPS} of {len(steps)} steps."] if len(steps) > MAX_STEPS else []
    return page.scroll(markup(head, rows)) + page.notes(rest)


def provenance(result: ShownRun | AnySweep) -> Iterator[str]:
    """Yield an HTML section on the code, config and seeds behind a result, flagging mixed code versions."""
    runs = [result] if isinstance(result, ShownRun) else result.runs({})
    rows: dict[str, list[str] | str] = {}
    if isinstance(result, ShownSweep):
        rows["seeds"] = [str(seed) for seed in result.file.seeds]
        rows["experiment hash"] = result.file.experiment_hash
    else:
        rows["seed"] = str(result.manifest.get("seed"))
        rows["configuration SHA-256"] = str(result.manifest.get("config_sha256", ""))
    commits = [
        f"{run.manifest.get('commit')}{' with uncommitted changes' if run.manifest.get('dirty') else ''}"
        for run in runs
        if run.manifest.get("commit")
    ]
    rows["commit"] = list(dict.fromkeys(commits))
    for key, name in (("code_hash", "code hash"), ("calibration_id", "calibration"), ("world", "world")):
        rows[name] = list(dict.fromkeys(str(run.manifest.get(key) or "") for run in runs))
    packages = dict.fromkeys(
        f"{name} {version}" for run in runs for name, version in run.manifest.get("packages", {}).items()
    )
    rows["packages"] = list(packages)
    mixed = len(set(rows["code hash"])) > 1
    warning = ["Cells were made by different versions of the code: compare them with care."] if mixed else []
    configs = (
        [page.folded("Configuration", without_secrets(runs[0].manifest.get("config", {})))] if runs else []
    )
    if runs and isinstance(result, ShownSweep):
        first = result.representative() or runs[0]
        configs = [
            page.folded(
                f"Configuration of cell {first.cell}", without_secrets(first.manifest.get("config", {}))
            )
        ]
    yield page.section("Configuration and provenance", page.notes(warning), page.facts(rows), *configs)
