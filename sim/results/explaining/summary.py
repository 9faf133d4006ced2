"""The lines of a result's printed summary. This module does not load matplotlib."""

import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from libra.core.findings import with_code
from libra.migrations.findings import stored_notes, stored_warnings
from libra.record.reader import Run
from libra.record.summary.changes import counted, describe_changes, saved_or_cost
from libra.record.summary.definitions import METRICS
from libra.record.summary.text import describe_data, describe_duration, is_estimate
from sim.results.data.conditions import costs_line, job_statement, setup_line
from sim.results.data.job_differences import unused_settings
from sim.results.data.stored_job import job_of
from sim.results.explaining.explanation import mean_bottleneck
from sim.results.judging import Work, work_warnings
from sim.results.labels import number
from sim.results.text import MAX_WIDTH
from sim.runner.extent import SCALE_MODEL, SIMULATED_WHOLE

_TRAINING_METRICS = (
    "makespan_s",
    "step_s",
    "step_train_s",
    "trained_tokens_per_s",
    "train_busy_share",
    "staleness_mean",
)
_ROLLOUT_METRICS = (
    "makespan_s",
    "output_tokens_per_s",
    "turn_latency_p95_s",
    "ttft_p95_s",
    "prefix_hit_rate",
)


def duration_line(runs: Sequence[Run]) -> str:
    """Describe the job's mean duration over `runs`, or return "" if no run has a measured or estimated duration."""
    finished = [run for run in runs if run.summary["job_hours"] >= 0]
    return describe_duration([run.summary for run in finished], _work(finished[0])) if finished else ""


def _work(run: Run) -> str:
    if not job_of(run).train_gpus:
        return f"{number(run.summary['num_finished'])} trajectories"
    steps = job_of(run).total_steps if is_estimate(run.summary) else run.summary["num_train_steps"]
    return f"{number(steps)} train steps"


def conclusion_lines(run: Run) -> list[str]:
    """Return summary lines on the job's duration, training data and setup."""
    summary = run.summary
    so_far = {"job_hours": summary["makespan_s"] / 3600, "job_gpu_hours": summary["gpu_time_s"] / 3600}
    lines = [duration_line([run]) or describe_duration([so_far], _work(run))]
    if (outside_s := summary["evaluation_outside_s"]) > 0:
        verb = "of which" if summary["job_hours"] >= 0 else "besides which"
        lines[0] += f", {verb} the first and the last evaluation take {number(outside_s)} s"
    if job_of(run).train_gpus and summary["num_train_steps"]:
        sync = f"{job_of(run).cost.sync.mode} weight sync".replace("none weight", "no weight")
        speed = (
            f"{number(summary['step_s'])} s, at {number(summary['trained_tokens_per_s'])} trained tokens/s"
        )
        lines.append(f"a step takes {speed}, with {sync}")
    if error := run.manifest.get("cost_error"):
        lines.append(f"simulated times may be {error['percent']:g} % off")
    lines += with_code(stored_notes(run.manifest), SIMULATED_WHOLE, SCALE_MODEL)
    return [
        *lines,
        *_data_lines(run),
        f"setup: {setup_line([run])}",
        *job_statement([run]),
        *change_lines(run),
    ]


def bottleneck_lines(run: Run, *, hint: bool) -> list[str]:
    """Return a line on the run's bottleneck, if it has one. `hint` adds a fix, which may take simulations."""
    found = mean_bottleneck([run], simulate=hint)
    return [f"bottleneck: {found if hint else found.cause}"] if found else []


def _data_lines(run: Run) -> list[str]:
    """Return a line on how the trained samples differ from the whole workload, or [] without a trainer."""
    return [f"training data: {text}"] if (text := describe_data([run.summary])) else []


def main_metric_lines(run: Run) -> list[str]:
    """Return formatted lines for only the run's headline metrics."""
    names = _TRAINING_METRICS if job_of(run).train_gpus else _ROLLOUT_METRICS
    if is_estimate(run.summary):
        names = ("job_hours", *names[1:])
    return [line for line in metric_lines(run) if line.split()[0] in names]


def metric_lines(run: Run) -> list[str]:
    """Return a line with the name, value and unit of each metric that applies to the run."""
    lines: list[str] = []
    for name, value in run.summary.items():
        if value == value:
            text = f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
            unit = METRICS[name].unit if name in METRICS else "1"
            lines.append(f"{name:32s} {text:>16s} {'' if unit == '1' else unit}".rstrip())
    return lines


def closing_lines(run: Run) -> list[str]:
    """Return the text lines that end a run's printed summary.

    They cover its settings, gains from reallocating GPUs, training data, cost model and bottleneck.
    """
    lines = (
        *job_statement([run]),
        *change_lines(run),
        *_data_lines(run),
        costs_line([run]),
        *bottleneck_lines(run, hint=True),
    )
    return [line for line in lines if line]


def run_warnings(run: Run) -> list[str]:
    """Return the run's recorded warnings, preceded by any on skipped work or settings without effect."""
    return [*work_warnings([Work.of(run)]), *unused_settings([run]), *stored_warnings(run.manifest)]


def ending_of(run: Run) -> str:
    """Describe how a run ended, or that it is still running."""
    reason = run.manifest["exit_reason"]
    return "still running, shown up to its last whole step" if reason == "running" else f"ended {reason}"


def wrapped(paragraphs: Iterable[str]) -> list[str]:
    """Wrap non-empty paragraphs to `MAX_WIDTH`, never at hyphens, so that keys and paths stay whole."""
    wrapper = textwrap.TextWrapper(
        MAX_WIDTH, subsequent_indent="  ", break_on_hyphens=False, break_long_words=False
    )
    return [line for paragraph in paragraphs for line in wrapper.wrap(paragraph)]


def change_lines(run: Run) -> list[str]:
    """Return text lines on the net time gained by a run's GPU reallocations, or [] if it had none.

    Individual reallocations are listed too if their gains were measured by re-simulating without them.
    """
    if twins := run.manifest.get("twins"):
        return _twin_run_lines(twins, run.summary["makespan_s"])
    figures = dict(run.summary)
    if figures.get("num_plan_changes", 0) > 0:
        # Take the gain from the tables, where it always includes the pause.
        if not run.is_full:
            return ["changes: a record without tables or twins cannot tell what its changes gained"]
        from libra.record.frames import changes_of_plan  # Loads pandas, which summaries do not need.

        figures["plan_gain_realised"] = float(changes_of_plan(run)["saved_share"].to_numpy().sum())
    return [f"changes: {text}"] if (text := describe_changes(figures)) else []


def _twin_run_lines(twins: Mapping[str, Any], with_s: float) -> list[str]:
    rows: Sequence[Mapping[str, Any]] = twins["changes"]
    subject = counted(*(sum(row[name] for row in rows) for name in ("num_changes", "num_loans")))
    without_s = twins["without_s"]
    if without_s is None:
        return [f"changes: a twin run without {subject} does not finish, so the gain is unknown"]
    saved_s = without_s - with_s
    amount = f"{number(abs(saved_s))} s ({100 * abs(saved_s) / without_s:.1f} %)"
    twin = f"a twin run without takes {number(without_s)} s"
    lines = [f"changes: {subject} {saved_or_cost(saved_s)} {amount}, pauses included; {twin}"]
    return lines if len(rows) == 1 else [*lines, *map(_row_line, rows)]


def _row_line(row: Mapping[str, Any]) -> str:
    subject, saved_s = counted(row["num_changes"], row["num_loans"]), row["saved_s"]
    outcome = (
        "had no twin that finished"
        if saved_s is None
        else f"{saved_or_cost(saved_s)} {number(abs(saved_s))} s"
    )
    return f"  from {number(row['began_s'])} s: {subject} {outcome}"
