"""Explains results through GPU time breakdowns, changes in related metrics, and bottlenecks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import isfinite, nan
from typing import TYPE_CHECKING, Final

from libra.core.averages import mean
from libra.record.reader import Run
from libra.record.summary.definitions import TP_SIZES
from libra.record.summary.text import Metrics, mean_of
from libra.results.gpu_time import GPU_PARTS, gpu_time_unit, unit_for
from sim.results.explaining.bottleneck import Bottleneck, find_bottleneck
from sim.results.explaining.reruns import checked
from sim.results.labels import label, number
from sim.results.stats import DECIDED, PairedDifference, direction

if TYPE_CHECKING:
    from libra.record.frames import Frame
    from libra.results.run import RecordedRun
    from sim.results.compared_sweep import JudgedSweep

_EXPLANATORY_METRICS: Final[dict[str, str | None]] = {
    **dict.fromkeys(("step_rollout_wait_s", "step_train_s", "step_publish_s", "step_resize_s"), "step_s"),
    "queue_mean_s": "turn_latency_p95_s",
    "turn_latency_p95_s": "turn_latency_p95_s",
    **dict.fromkeys(f"rollout_busy_share_tp{tp}" for tp in TP_SIZES),
    **dict.fromkeys(("prefix_hit_rate", "gpu_recompute_share", "gpu_transition_share", "gpu_lent_share")),
    **dict.fromkeys(("gpu_trainer_wait_share", "gpu_rollout_wait_share", "wasted_share")),
}
"""Metrics that can explain a result, each mapped to the metric that normalizes its change (None for a fraction)."""
_MAX_METRICS_SHOWN: Final = 3
_MIN_CHANGE: Final = 0.01

_WORDS: Final = {
    "trainer waiting": "waiting in the trainer",
    "replicas waiting": "waiting in the replicas",
    "unassigned": "unassigned time",
    "transitions": "time in transitions",
}
_MIN_PART_FRACTION: Final = 0.2
"""A category of GPU time is mentioned if its change is at least this fraction of the largest change."""
_MIN_TOTAL_CHANGE: Final = 0.0005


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

    With `simulate`, the suggested fix is simulated on the first seed, if `reruns.checked` can repeat that run.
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


def featured(sweep: JudgedSweep[RecordedRun]) -> PairedDifference | None:
    """Return the comparison with the baseline that a sweep's report should highlight.

    The result is None if none qualifies (2 to 4 skip `equal` and `unequal work`). The order of preference is:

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


def movers(sweep: JudgedSweep[RecordedRun], row: PairedDifference) -> str:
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


def cause(pairs: Sequence[tuple[Metrics, Metrics]], metric: str) -> str:
    """Explain in one sentence where a variant saved or lost GPU time against its baseline.

    Returns "" if the records have no GPU time breakdown. For a rate metric, the variant's time is scaled to
    the baseline's token count.

    Args:
        pairs: The (baseline, variant) metrics for each seed.
    """
    bases, arms = [base for base, _ in pairs], [arm for _, arm in pairs]
    before, after = _gpu_seconds(bases), _gpu_seconds(arms)
    parts = [part for part in before if part in after]
    if "decode" in parts:
        parts.remove("generation")
    total_s = sum(before[part] for part in parts)
    if not total_s > 0:
        return ""
    scale = _work_ratio(bases, arms) if metric.endswith(("_per_s", "_per_h")) else 1.0
    changes = {part: (scale * after[part] - before[part]) / total_s for part in parts}
    total = sum(changes.values())
    measure = "GPU time per token" if abs(scale - 1) > _MIN_TOTAL_CHANGE else "GPU time"
    if abs(total) < _MIN_TOTAL_CHANGE:
        return f"{_subject(bases, arms)} uses the same {measure}."
    text = f"{_subject(bases, arms)} uses {100 * abs(total):.1f} % {_more_or_less(total)} {measure}"
    least = _MIN_PART_FRACTION * max(map(abs, changes.values()))
    named = sorted((part for part in parts if abs(changes[part]) >= least), key=lambda p: -abs(changes[p]))

    def listed(sign: float, most: int) -> str:
        chosen = [part for part in named if sign * changes[part] > 0][:most]
        return " and ".join(_change(part, changes[part] * total_s, total_s) for part in chosen)

    causes, against = listed(total, 2) or "many small changes", listed(-total, 1)
    return f"{text}, through {causes}{f', despite {against}' if against else ''}."


def _gpu_seconds(runs: Sequence[Metrics]) -> dict[str, float]:
    """Return the mean GPU seconds of each activity that all the runs recorded."""
    found: dict[str, float] = {}
    for part, share in GPU_PARTS.items():
        seconds = [run[share] * run["gpu_time_s"] for run in runs if share in run and "gpu_time_s" in run]
        if runs and len(seconds) == len(runs) and isfinite(sum(seconds)):
            found[part] = sum(seconds) / len(runs)
    return found


def _work_ratio(bases: Sequence[Metrics], arms: Sequence[Metrics]) -> float:
    """Return the ratio of baseline to variant output tokens, counting only trained tokens if any."""
    for name in ("trained_output_tokens", "output_tokens"):
        before, after = mean_of(bases, name), mean_of(arms, name)
        if before > 0 and after > 0:
            return before / after
    return 1.0


def _subject(bases: Sequence[Metrics], arms: Sequence[Metrics]) -> str:
    before, after = (mean_of(runs, "gpu_time_s") / mean_of(runs, "makespan_s") for runs in (bases, arms))
    gpus = f" has {after:.0f} GPUs against {before:.0f}, and" if abs(after - before) >= 0.5 else ""
    return f"It{gpus}"


def _more_or_less(change: float) -> str:
    return "less" if change < 0 else "more"


def _change(part: str, change_s: float, total_s: float) -> str:
    unit, unit_s = unit_for(total_s)
    return f"{_more_or_less(change_s)} {_WORDS.get(part, part)} ({change_s / unit_s:+,.1f} {unit})"
