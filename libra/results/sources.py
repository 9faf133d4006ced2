"""Tabulates a run's metrics by data source, without pandas, which `libra run` does not load."""

from collections import Counter
from math import isfinite, nan
from typing import Any, Final

from libra.record.reader import Run
from libra.record.summary.metrics import BY_SOURCE, by_source

COLUMNS: Final = {
    "intended_share": ("intended %", 100, "{:.1f}"),
    "trained_share": ("trained %", 100, "{:.1f}"),
    "staleness_mean": ("staleness", 1, "{:.2f}"),
    "dropped_share": ("dropped %", 100, "{:.0f}"),
    "trained_length_mean": ("tokens", 1, "{:,.0f}"),
    "reward_mean": ("reward", 1, "{:.2f}"),
}
"""The heading, scale and format of each column that is shown."""


def source_columns(run: Run) -> dict[str, dict[str, float]]:
    """Return each metric's values by data source. Only a `kind: mix` workload has intended shares."""
    workload: dict[str, Any] = run.config.get("workload") or {}
    sources: dict[str, Any] = workload["sources"] if workload.get("kind") == "mix" else {}
    total = sum(each["share"] for each in sources.values())
    columns = {"intended_share": {name: each["share"] / total for name, each in sources.items()}}
    columns |= {metric: by_source(run.summary, metric) for metric in BY_SOURCE}
    trained = columns["trained_share"]
    if sources and not trained and run.is_full:
        # The summary has no figures by source if only one source was played.
        rows: Any = run.trajectories
        counts = Counter(map(str, rows["data_source"][rows["place"] == "trained"]))
        trained = {name: count / counts.total() for name, count in counts.items()}
    return columns | {"trained_share": trained and dict.fromkeys(sources, 0.0) | trained}


def source_rows(run: Run) -> list[list[str]]:
    """Format the metrics by data source as a header and rows, omitting empty columns, or [] if none was trained."""
    columns = source_columns(run)
    shown = {key: each for key, each in COLUMNS.items() if any(map(isfinite, columns[key].values()))}
    rows = [["source", *(heading for heading, _, _ in shown.values())]]
    for name in columns["trained_share"]:
        values = ((form, scale * columns[key].get(name, nan)) for key, (_, scale, form) in shown.items())
        rows.append([name, *(form.format(value) if isfinite(value) else "-" for form, value in values)])
    return rows if rows[1:] else []
