"""Formats metric names, units, numbers and comparison verdicts for display.

Tables, plots and sentences all use this module, so they name and scale each metric alike. Fractions are shown
in percent.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Final

from libra.record.summary.definitions import METRICS, TP_DEGREES
from sim.results.stats import PairedDifference, direction

_AGREE = "seeds agree"
HEADLINE: Final = {
    "length_bias": "length bias %",
    "makespan_s": "makespan s",
    "job_hours": "job h",
    "train_busy_share": "trainer busy %",
    "turn_latency_p95_s": "lat. p95 s",
    "wasted_share": "waste %",
    "tail_share": "tail %",
    "staleness_mean": "staleness",
    "step_s": "step s",
}
"""The metrics that a sweep's table shows beside its main metric if available, with headers short enough for a
terminal.
"""

_NAMES: Final[dict[str, str]] = {
    "schedule_bound_s": "lower bound for the same batches",
    "schedule_bound_gap": "makespan over that bound",
    "makespan_bound_s": "lower bound of the makespan",
    "bound_gap": "makespan over its lower bound",
    "trained_tokens_per_s": "trained output rate",
    "output_tokens_per_s": "output rate",
    "trajectories_per_h": "trajectory rate",
    "train_tokens_per_s": "trained context rate",
    "step_s": "step time",
    "job_hours": "job duration",
    "job_hours_low": "job duration, low end",
    "job_hours_high": "job duration, high end",
    "job_gpu_hours": "job GPU time",
    "num_train_steps": "train steps",
    "num_trained": "trajectories trained",
    "num_trajectories": "trajectories fetched",
    "step_rollout_wait_s": "rollout wait per step",
    "step_publish_s": "publication per step",
    "step_resize_s": "changes of the trainer per step",
    "step_train_s": "training per step",
    "plan_gain_predicted": "gain of a change of plan, predicted",
    "plan_gain_realised": "net gain of changes, realised",
    "sync_s": "sync time",
    "train_busy_share": "trainer busy",
    "gpu_time_s": "GPU time",
    **{
        name: f"GPU time: {name[4:-6].replace('_', ' ')}"
        for name in METRICS
        if re.fullmatch(r"gpu_\w+_share", name)
    },
    "gpu_trainer_wait_share": "GPU time: trainer waiting",
    "gpu_rollout_wait_share": "GPU time: replicas waiting",
    "gpu_sync_share": "GPU time: weight sync",
    "gpu_idle_share": "GPU time: unassigned",
    **{f"rollout_busy_share_tp{tp}": f"TP {tp} replicas busy" for tp in TP_DEGREES},
    "queue_mean_s": "queueing mean",
    "queue_p95_s": "queueing p95",
    "ttft_mean_s": "TTFT mean",
    "ttft_p95_s": "TTFT p95",
}
_RATE_PHRASES: Final = {
    "trained_tokens_per_s": "trained output tokens/s",
    "output_tokens_per_s": "output tokens/s",
    "trajectories_per_h": "trajectories/h",
    "train_tokens_per_s": "trained context tokens/s",
}
"""The wording of rate metrics in sentences such as "makes 3 % more output tokens/s"."""


@dataclass(frozen=True, slots=True)
class Label:
    """A metric's display name and unit.

    Attributes:
        unit: The display unit, which is empty for a count.
        scale: The factor that converts a raw value to the display unit.
    """

    name: str
    unit: str
    scale: float = 1.0

    @property
    def text(self) -> str:
        """The name and unit as a plot axis label or column header, such as `makespan [s]`."""
        return f"{self.name} [{self.unit}]" if self.unit else self.name


def label(metric: str) -> Label:
    """Return a metric's display name, unit and scale. An unregistered metric keeps its raw name."""
    known = METRICS.get(metric)
    if known is None:
        return Label(metric, "")
    name = _NAMES.get(metric, metric.removesuffix("_s").removeprefix("num_").replace("_", " "))
    if known.unit != "1":
        return Label(name, {"1/h": "trajectories/h"}.get(known.unit, known.unit))
    if metric.startswith(("num_", "is_")):
        return Label(name, "")
    return Label(name, "%", 100.0)


def number(value: float) -> str:
    """Format a number to about four digits, or as a dash if it is not finite."""
    if not isfinite(value):
        return "-"
    size = abs(value)
    if size >= 1000 or value == int(value):
        return f"{value:,.0f}"
    return f"{value:.1f}" if size >= 100 else f"{value:.2f}" if size >= 0.1 else f"{value:.2g}"


def difference(row: PairedDifference) -> str:
    """Format a comparison's mean difference in percent, or in the metric's unit if the baseline is 0."""
    if row.num_pairs == 0:
        return "-"
    if isfinite(row.relative_percent):
        return f"{row.relative_percent:+.1f} %"
    shown = label(row.metric)
    return f"{row.difference * shown.scale:+.3g} {shown.unit}".rstrip()


def interval(row: PairedDifference) -> str:
    """Format a comparison's confidence interval as `low .. high`, in the unit that `difference` uses.

    Return `seeds agree` if both bounds print the same.
    """
    if row.method == "none":
        return "-"
    if isfinite(row.relative_percent):
        low, high = f"{row.low_percent:+.1f}", f"{row.high_percent:+.1f}"
    else:
        scale = label(row.metric).scale
        low, high = f"{row.low * scale:+.3g}", f"{row.high * scale:+.3g}"
    return _AGREE if low == high else f"{low} .. {high}"


def sentence(row: PairedDifference) -> str:
    """Describe a comparison with the baseline in a sentence, with its interval and number of seeds."""
    where = _other_axes_phrase(row.others)
    point, baseline = (named(row.axis, each) for each in (row.point, row.baseline_point))
    against = f"{baseline}{where}"
    seeds = _seeds(row)
    if row.num_pairs == 0:
        return f"{point} cannot be compared with {against}: no seed finished for both."
    if row.verdict == "unequal work":
        return f"{point} cannot be ranked against {against}: {row.caveat}."
    if row.verdict == "equal":
        return f"{point} and {against} have the same {label(row.metric).name} ({seeds})."
    shown = interval(row)
    bounds = (
        f"the same for each of {seeds}" if shown == _AGREE else f"95 % interval {shown}{_unit(row)}, {seeds}"
    )
    if row.method == "none":
        sample = "one seed" if row.num_pairs == 1 else f"the same run on {row.num_pairs} seeds"
        bounds = f"{sample}, so no interval and no verdict"
        if row.num_missing:
            bounds += f"; {row.num_missing} left out"
    change = change_in_words(row.metric, difference(row).lstrip("+-"), more=row.difference > 0)
    text = f"{point} {change} {against} ({bounds})"
    if row.data_difference:
        return f"{_with_verdict(text, row).removesuffix('.')}; {row.data_difference}."
    return _with_verdict(text, row)


def _with_verdict(text: str, row: PairedDifference) -> str:
    if row.verdict == "too close to call":
        return f"{text}: too close to call, because {row.caveat}."
    if row.verdict == "undecided":
        return f"{text}: undecided." if row.method != "none" else f"{text}."
    return f"{text}." if direction(row.metric) == "neutral" else f"{text}: {row.verdict}."


def change_in_words(metric: str, amount: str, *, more: bool) -> str:
    """Return the phrase between a variant's name and its baseline's, such as `has 3 % lower makespan than`."""
    if metric in _RATE_PHRASES:
        return f"makes {amount} {'more' if more else 'fewer'} {_RATE_PHRASES[metric]} than"
    return f"has {amount} {'higher' if more else 'lower'} {label(metric).name} than"


def _unit(row: PairedDifference) -> str:
    unit = "%" if isfinite(row.relative_percent) else label(row.metric).unit
    return f" {unit}" if unit else ""


def named(axis: str, point: str) -> str:
    """Return the label of a sweep axis value: `axis=point` for a number, boolean or null, else `point`."""
    return f"{axis}={point}" if re.fullmatch(r"[-+.\de]*\d|true|false|null", point, re.IGNORECASE) else point


def _other_axes_phrase(others: Mapping[str, str]) -> str:
    return f" on {', '.join(f'{axis} {point}' for axis, point in others.items())}" if others else ""


def _seeds(row: PairedDifference) -> str:
    text = f"{row.num_pairs} seed{'s' if row.num_pairs > 1 else ''}"
    return f"{text}, {row.num_missing} left out" if row.num_missing else text
