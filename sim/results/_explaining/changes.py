"""The lines that say what a run's changes of plan and loans gained or lost."""

from collections.abc import Mapping, Sequence
from typing import Any

from libra.record._summary.changes import FEWEST_STEPS
from libra.record.reader import Run
from sim.results.labels import number


def change_lines(run: Run) -> list[str]:
    """Return the net gain, and that of each change if twins tell them apart. A run without changes has no lines."""
    if twins := run.manifest.get("twins"):
        return _by_twins(twins, run.summary["makespan_s"])
    num_changes, has_lent = run.summary.get("num_plan_changes", 0), run.summary.get("gpu_lent_share", 0) > 0
    if not (num_changes > 0 or has_lent):
        return []
    if has_lent:
        return ["changes: the run cannot tell what its loans gained; simulate it, or repeat it without them"]
    subject, gain = _counted(int(num_changes), 0), run.summary["plan_gain_realised"]
    if gain != gain:
        return [
            f"changes: the run cannot tell what {subject} gained; that takes {FEWEST_STEPS} comparable steps on "
            "each side, with batches of similar size"
        ]
    return [
        f"changes: {subject} {_verb(gain)} about {_percent(gain)}, pause included, by the steps on each side"
    ]


def _by_twins(twins: Mapping[str, Any], with_s: float) -> list[str]:
    rows: Sequence[Mapping[str, Any]] = twins["changes"]
    subject = _counted(*(sum(row[name] for row in rows) for name in ("num_changes", "num_loans")))
    without_s = twins["without_s"]
    if without_s is None:
        return [f"changes: a twin run without {subject} does not finish, so the gain is unknown"]
    saved_s = without_s - with_s
    lines = [
        f"changes: {subject} {_verb(saved_s)} {number(abs(saved_s))} s ({_percent(saved_s / without_s)}), "
        f"pauses included; a twin run without takes {number(without_s)} s"
    ]
    return lines if len(rows) == 1 else [*lines, *map(_row_line, rows)]


def _row_line(row: Mapping[str, Any]) -> str:
    subject, saved_s = _counted(row["num_changes"], row["num_loans"]), row["saved_s"]
    outcome = "had no twin that finished" if saved_s is None else f"{_verb(saved_s)} {number(abs(saved_s))} s"
    return f"  from {number(row['began_s'])} s: {subject} {outcome}"


def _counted(num_changes: int, num_loans: int) -> str:
    changes = "1 change of plan" if num_changes == 1 else f"{num_changes} changes of plan"
    loans = "1 loan" if num_loans == 1 else f"{num_loans} loans"
    return " and ".join(text for text, count in ((changes, num_changes), (loans, num_loans)) if count)


def _verb(saved: float) -> str:
    return "saved" if saved >= 0 else "cost"


def _percent(share: float) -> str:
    return f"{100 * abs(share):.1f} %"
