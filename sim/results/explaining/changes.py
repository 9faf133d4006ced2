"""Reports the time that a run gained or lost by reallocating GPUs between rollout and training."""

from collections.abc import Mapping, Sequence
from typing import Any

from libra.record.reader import Run
from libra.record.summary.changes import counted, describe_changes, saved_or_cost
from sim.results.labels import number


def change_lines(run: Run) -> list[str]:
    """Return text lines on the net time gained by a run's GPU reallocations, or [] if it had none.

    Individual reallocations are listed too if their gains were measured by re-simulating without them.
    """
    if twins := run.manifest.get("twins"):
        return _twin_run_lines(twins, run.summary["makespan_s"])
    figures = dict(run.summary)
    if figures.get("num_plan_changes", 0) > 0:
        # Take the gain from the tables, where it always includes the pause.
        if run.manifest.get("level") != "full":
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
