"""Builds the text and tables of the HTML report."""

from collections.abc import Iterator, Mapping, Sequence
from math import nan
from typing import Final, NamedTuple

import numpy as np
import pandas as pd

from libra.record.derived.cluster import ROLLED_BACK
from libra.record.frames import Frame, changes_of_plan, step_times
from libra.record.summary.text import describe_data
from libra.results.sources import source_rows
from sim.results.data.conditions import setup_line
from sim.results.explaining.explanation import featured, gpu_time_rows, movers
from sim.results.explaining.summary import change_lines
from sim.results.explaining.sweep import difference_lines, reservations
from sim.results.labels import HEADLINE, label, number, sentence
from sim.results.regret import BOUND, LOOSE_BOUND, regret_notes, regret_rows
from sim.results.report import page
from sim.results.shown_run import ShownRun
from sim.results.shown_sweep import AnySweep, ShownSweep
from sim.results.stats import DECIDED
from sim.results.sweep_text import cause_of, duels, win_notes, win_rows, win_title
from sim.results.text import markup, paragraphs
from sim.runner.endings import FINISHED

_MAX_SENTENCES: Final = 12
MAX_STEPS: Final = 200

_MAX_REASONS: Final = 12
_KEY: Final = ["policy", "action", "reason"]

_HEAD: Final = (
    "in force [s]",
    "plan",
    "reason",
    "step before [s]",
    "predicted",
    "step after [s]",
    "predicted",
    "gain a step [%]",
    "predicted",
    "switching [s]",
    "trainer paused [s]",
    "lost [s of all GPUs]",
)
_LOAN_HEAD: Final = (
    "from [s]",
    "replicas on loan",
    "reason",
    "GPUs that train",
    "waited [s]",
    "trainer paused [s]",
)


def sweep_sections(sweep: AnySweep, figures: Mapping[str, str]) -> Iterator[str]:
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
    shown = ordered[:_MAX_SENTENCES]
    moved = [text and f"Moved most: {text}." for text in (movers(sweep, row) for row in shown)]
    parts = ([cause_of(sweep, row), text, row.across_costs] for row, text in zip(shown, moved, strict=True))
    details = [" ".join(filter(None, each)) for each in parts]
    if first is not None:
        details[0] = " ".join([details[0], *reservations(sweep, first)]).strip()
    yield page.items([(sentence(row), row.verdict) for row in shown], details)
    yield from map(page.lead, difference_lines(sweep))
    if len(ordered) > _MAX_SENTENCES:
        yield page.notes([f"{len(ordered) - _MAX_SENTENCES} more comparisons are in the table."])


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
    """Yield HTML sections on the routers' pairwise wins and regret (makespan above an ideal router's)."""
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
    return page.details(f"{len(rows)} cells", page.scroll(table))


def run_sections(run: ShownRun, figures: Mapping[str, str]) -> Iterator[str]:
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
    config = ""
    if runs:
        title, shown = "Configuration", runs[0]
        if isinstance(result, ShownSweep):
            shown = result.representative() or shown
            title += f" of cell {shown.cell}"
        config = page.folded(title, shown.record.config)
    yield page.section("Configuration and provenance", page.notes(warning), page.facts(rows), config)


def decisions_table(runs: Sequence[ShownRun]) -> str:
    """Return each scheduling policy's most frequent decisions as HTML, with a column of counts for each run."""
    if not runs:
        return ""
    counts = pd.concat(
        [run.decisions.set_index(_KEY)["count"].rename(run.cell) for run in runs], axis=1
    ).fillna(0)
    order = counts.sum(axis=1).sort_values(ascending=False, kind="stable").index
    shown = (
        counts.loc[order]
        .groupby("policy")
        .head(_MAX_REASONS)
        .sort_index(level="policy", sort_remaining=False)
    )
    rows = [[*key, *(f"{count:,.0f}" for count in row)] for key, row in shown.iterrows()]
    notes = ["N stands for any number. The table actions has each decision with its time."]
    if len(shown) < len(counts):
        notes.append(f"{len(counts) - len(shown):,} rarer reasons are left out.")
    table = markup([*_KEY, *counts.columns], rows, left=len(_KEY))
    return page.scroll(table) + page.notes(notes) if rows else ""


class _Resize(NamedTuple):
    asked_s: float
    started_s: float
    finished_s: float
    lent: tuple[int, ...]
    num_gpus: int
    reason: str


def plan_sections(run: ShownRun) -> Iterator[str]:
    """Yield the HTML sections on a run's GPU reallocations, omitting empty sections.

    They cover the planner's applied and declined GPU plans, the benefit of simulating candidate plans, and
    rollout replicas lent to the trainer.
    """
    changes, plans = changes_of_plan(run.record), run.plans.set_index("plan_id")
    resizes = _resizes(run)
    notes = [line.strip() for line in change_lines(run.record)]
    if len(changes):
        lost = float(np.sum(changes["lost_s"].to_numpy())) / run.record.end_s
        notes.append(
            "Before and after are means of three to ten steps that were generated under one plan; lengths that "
            f"drift are part of the difference. GPUs that were on their way meanwhile are "
            f"{number(100 * lost)} % of the run's GPU time."
        )
    declined = plans[plans["declined"].notna()]
    notes += [_describe_declined_plan(plan) for _, plan in declined.iterrows()]
    simulated = plans[plans["modelled_plan_s"].notna()]
    if len(simulated):
        notes.append(_gain_of_simulating(simulated))
    table = page.scroll(markup(list(_HEAD), _rows(changes, plans, resizes), left=3)) if len(changes) else ""
    if notes:
        yield page.section("Plans", table, page.notes(notes))
    if loans := _loan_rows(resizes):
        yield page.section("Loans", page.scroll(markup(list(_LOAN_HEAD), loans, left=3)))


def _describe_declined_plan(plan: Frame) -> str:
    reason: str = plan["declined"]
    if reason.startswith(ROLLED_BACK):
        return f"Begun at {number(plan['ready_s'])} s, and {reason}."
    return f"Declined at {number(plan['ready_s'])} s: {reason}."


def _resizes(run: ShownRun) -> list[_Resize]:
    if "TrainerResized" not in run.record.event_times["type"].unique():
        return []
    events: Frame = run.record.events
    ended = events[events["type"] == "TrainerResized"]
    actions: Frame = run.record.actions.set_index("action_id")
    found: list[_Resize] = []
    for _, event in ended.iterrows():
        action = actions.loc[event["closes"]]
        times = action["t_s"], event["started_s"], event["finished_s"]
        found.append(_Resize(*times, tuple(action["lent"]), int(sum(action["node_gpus"])), action["reason"]))
    return found


def _loan_rows(resizes: list[_Resize]) -> list[list[str]]:
    """Return a table row for each change in the set of replicas lent to the trainer."""
    rows: list[list[str]] = []
    lent: tuple[int, ...] = ()
    for each in resizes:
        if each.lent != lent:
            lent = each.lent
            figures = (each.num_gpus, each.started_s - each.asked_s, each.finished_s - each.started_s)
            replicas = ", ".join(map(str, lent)) or "none"
            rows.append([number(each.finished_s), replicas, each.reason, *map(number, figures)])
    return rows


def _rows(changes: Frame, plans: Frame, resizes: list[_Resize]) -> list[list[str]]:
    rows: list[list[str]] = []
    for plan_id, change in changes.iterrows():
        plan = plans.loc[plan_id]
        before_s, after_s = change["before_s"], change["after_s"]
        predicted_before_s, predicted_after_s = change["predicted_before_s"], change["predicted_after_s"]
        figures = (
            before_s,
            predicted_before_s,
            after_s,
            predicted_after_s,
            100 * (1 - after_s / before_s),
            100 * (1 - predicted_after_s / predicted_before_s),
            change["applied_s"] - change["ready_s"],
            sum(
                each.finished_s - each.started_s
                for each in resizes
                if change["ready_s"] <= each.finished_s <= change["applied_s"]
            ),
            change["lost_s"],
        )
        split = f"{plan['train_gpus']} train, {plan['rollout_tp']} roll out"
        rows.append([number(change["applied_s"]), split, plan["reason"], *map(number, figures)])
    return rows


def _gain_of_simulating(plans: Frame) -> str:
    """Describe how often simulation found a faster GPU plan than the planner's estimate, and by how much.

    `plans` has one row per planning pass that simulated its candidates.
    """
    others = plans[plans["step_s"] < plans["modelled_plan_s"]]
    text = f"{len(plans)} searches simulated their best plans, and {len(others)} took another than the model's choice"
    if not len(others):
        return f"{text}."
    gain = 1 - (others["step_s"] / others["modelled_plan_s"]).mean()
    return f"{text}, with steps that simulate {number(100 * gain)} % shorter."
