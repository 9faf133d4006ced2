"""Explains results through GPU time breakdowns, changes in related metrics, and bottlenecks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import isfinite, nan
from typing import TYPE_CHECKING, Final, Protocol

from libra.core.averages import mean
from libra.record.reader import Run
from libra.record.summary.definitions import TP_DEGREES
from libra.results.gpu_time import gpu_time_unit
from sim.results.explaining.bottleneck import Bottleneck, find_bottleneck
from sim.results.explaining.hints import checked
from sim.results.labels import label, number
from sim.results.stats import DECIDED, PairedDifference, direction

if TYPE_CHECKING:  # This import loads pandas, which a run's summary does not need.
    from libra.record.frames import Frame

_EXPLANATORY_METRICS: Final[dict[str, str | None]] = {
    **dict.fromkeys(("step_rollout_wait_s", "step_train_s", "step_publish_s", "step_resize_s"), "step_s"),
    "queue_mean_s": "turn_latency_p95_s",
    "turn_latency_p95_s": "turn_latency_p95_s",
    **dict.fromkeys(f"rollout_busy_share_tp{tp}" for tp in TP_DEGREES),
    **dict.fromkeys(("prefix_hit_rate", "gpu_recompute_share", "gpu_transition_share", "gpu_lent_share")),
    **dict.fromkeys(("gpu_trainer_wait_share", "gpu_rollout_wait_share", "wasted_share")),
}
"""Metrics that can explain a result, each mapped to the metric that normalizes its change (None for a fraction)."""
_MAX_METRICS_SHOWN: Final = 3
_MIN_CHANGE: Final = 0.01


class Sweep(Protocol):
    """The subset of `sim.results.sweep.SweepResult` that this module needs."""

    @property
    def metrics(self) -> list[str]: ...
    def differences(self, metric: str | None = None) -> list[PairedDifference]: ...


def gpu_time_rows(frame: Frame) -> list[list[str]]:
    """Format a GPU time breakdown as table rows, header first, with columns for each variant.

    With exactly two variants, a difference column is added.
    """
    if frame.empty:
        return []
    unit, unit_s = gpu_time_unit(frame)
    totals = frame.sum(axis=1)
    head = [cell for name in frame.index for cell in (name, "%")]
    rows = [[unit, *head, *(["difference"] if len(frame) == 2 else [])]]
    for part, seconds in frame.assign(total=totals).items():
        cells: list[str] = []
        for value, total in zip(seconds, totals, strict=True):
            cells += [f"{value / unit_s:,.1f}", f"{100 * value / total:.0f}"]
        change = [f"{(seconds.iloc[1] - seconds.iloc[0]) / unit_s:+z,.1f}"] if len(frame) == 2 else []
        rows.append([str(part), *cells, *change])
    return rows


def mean_bottleneck(runs: Sequence[Run], *, simulate: bool = True) -> Bottleneck | None:
    """Return an experiment's bottleneck, diagnosed from its mean metrics over seeds.

    The suggested fix is simulated on the first seed.
    """
    if not runs:
        return None
    found = find_bottleneck(_means([run.summary for run in runs]), runs[0])
    if found and runs[0].manifest.get("world") == "executor":
        return replace(found, untried="untested")
    return checked(found, runs[0]) if found and simulate else found


def _means(summaries: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return each metric's mean, ignoring NaNs and omitting metrics that have no value."""
    known: dict[str, list[float]] = {}
    for summary in summaries:
        for name, value in summary.items():
            if value == value:
                known.setdefault(name, []).append(value)
    return {name: mean(values) for name, values in known.items()}


def featured(sweep: Sweep) -> PairedDifference | None:
    """Return the comparison with the baseline that a sweep's report should highlight.

    The order of preference is:

    1. The variant that the user asked about, or else the best with a user-defined policy.
    2. The largest win.
    3. The largest significant difference.
    4. The largest difference.
    """
    known = [row for row in sweep.differences() if row.num_pairs]
    if own := [row for row in known if row.is_preferred]:
        return max(own, key=lambda row: (row.verdict == "better", _gain(row)))
    rows = [row for row in known if row.verdict not in ("equal", "unequal work")]

    def weight(row: PairedDifference) -> tuple[bool, bool, float]:
        return row.verdict == "better", row.verdict in DECIDED, abs(_gain(row))

    return max(rows, key=weight, default=None)


def _gain(row: PairedDifference) -> float:
    """Return the relative difference, signed so that positive is better.

    A metric with no better direction gives the magnitude. If the baseline is 0, the difference is in the
    metric's unit.
    """
    size = row.relative_percent if isfinite(row.relative_percent) else row.difference
    return {"higher": size, "lower": -size, "neutral": abs(size)}[direction(row.metric)]


def movers(sweep: Sweep, row: PairedDifference) -> str:
    """Describe the other metrics that changed most in a statistically significant comparison.

    Only changes whose confidence interval excludes 0 are included.
    """
    if row.verdict not in DECIDED:
        return ""
    position, known = [other.points for other in sweep.differences()].index(row.points), sweep.metrics
    found: list[tuple[float, PairedDifference]] = []
    for metric, whole in _EXPLANATORY_METRICS.items():
        if metric == row.metric or metric not in known or (whole and whole not in known):
            continue
        moved = sweep.differences(metric)[position]
        scale = sweep.differences(whole)[position].baseline_mean if whole else 1.0
        size = abs(moved.difference) / scale if scale else nan
        if moved.verdict in DECIDED and size >= _MIN_CHANGE:
            found.append((size, moved))
    found.sort(key=lambda pair: -pair[0])
    return "; ".join(_from_to(moved) for _, moved in found[:_MAX_METRICS_SHOWN])


def _from_to(row: PairedDifference) -> str:
    shown = label(row.metric)
    before, after = (number(value * shown.scale) for value in (row.baseline_mean, row.mean))
    return f"{shown.name} from {before} to {after} {shown.unit}".rstrip()
