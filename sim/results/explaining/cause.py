"""Explains in one sentence where a sweep variant saved or lost GPU time against another."""

from collections.abc import Sequence
from math import isfinite
from typing import Final

from libra.record.summary.data_text import Metrics, mean_of
from libra.results.gpu_time import GPU_PARTS, unit_for

_WORDS: Final = {
    "trainer waiting": "waiting in the trainer",
    "replicas waiting": "waiting in the replicas",
    "unassigned": "unassigned time",
    "transitions": "time in transitions",
}
_MIN_PART_FRACTION: Final = 0.2
"""A category of GPU time is mentioned if its change is at least this fraction of the largest change."""
_MIN_TOTAL_CHANGE: Final = 0.0005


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
