"""The names of metrics, variants and verdicts: how users give them, and how they are ordered and displayed.

Tables, plots and sentences use this module to name and scale metrics alike. Its labels show fractions in percent.
"""

import dataclasses
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from math import isfinite, nan
from numbers import Real
from pathlib import PurePath
from typing import Any, Final, TypeAlias, cast

from libra.core.errors import UserError
from libra.record.reader import Run
from libra.record.summary.definitions import METRICS, TP_SIZES
from libra.results.arguments import refuse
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
    **{f"rollout_busy_share_tp{tp}": f"TP {tp} replicas busy" for tp in TP_SIZES},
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

Arm: TypeAlias = Mapping[str, Any] | str | int | float | type | tuple[Any, Any]
"""A selector for a sweep variant: a mapping from axes to values, or a value on one axis. A value is given as
itself, by name, as a policy class, or as `(class, settings)`.
"""

LEADING: Final = ("step_s", "trained_tokens_per_s", "output_tokens_per_s", "makespan_s", "gpu_time_s")
"""The headline metrics. A comparison of runs lists them first, and prints only these."""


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


def name_of(point: Any) -> str | None:
    """Return a sweep's name for an axis value or scheduling policy, or None if its type is unsupported."""
    if isinstance(point, type):
        return point.__name__
    if isinstance(point, tuple) and len(pair := cast(tuple[Any, ...], point)) == 2:
        kind, settings = pair
        if dataclasses.is_dataclass(settings) and not isinstance(settings, type):
            settings = dataclasses.asdict(settings)
        if isinstance(kind, type | str) and isinstance(settings, Mapping):
            words = (f"{key}={value}" for key, value in cast(Mapping[str, Any], settings).items())
            return " ".join([str(name_of(kind)).rpartition(":")[2], *words])
    if isinstance(point, bool):
        return str(point).lower()
    return str(point) if isinstance(point, str | Real) else None


def points_of(arm: Any, axes: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Convert a user's choice of sweep variant to `{axis: value name}`, or None to {}.

    Args:
        arm: A value on one axis, a policy class, or a mapping from axes to values.

    Raises:
        UserError: If `arm` matches no value, or several.
    """
    if arm is None:
        return {}
    if isinstance(arm, Mapping):
        given = cast(Mapping[str, Any], arm)
        return {axis: _point_on(axis, point, axes) for axis, point in given.items()}
    if type(arm).__module__.startswith("matplotlib.axes"):  # Importing matplotlib would slow every sweep.
        refuse("point", arm, "give matplotlib's axes as ax=")
    found = [{axis: name} for axis, names in axes.items() for name in _matches(arm, names)]
    if len(found) > 1:
        refuse("point", arm, f"several points fit, so give {' or '.join(map(str, found))}")
    if found:
        return found[0]
    if isinstance(arm, str) and "=" in arm:  # The `axis=value` form, as in cell names and warnings.
        parts = (part.strip().partition("=") for part in arm.split(","))
        return points_of({axis: name for axis, _, name in parts}, axes)
    if isinstance(arm, str | PurePath) and PurePath(arm).suffix in (".png", ".pdf", ".svg"):
        refuse("point", arm, f"a plot returns its figure, so save it by .savefig({str(arm)!r})")
    refuse("point", arm, f"give a point's name, or a mapping of axes to points; {_listed(axes)}")


def _point_on(axis: str, point: Any, axes: Mapping[str, Sequence[str]]) -> str:
    found = _matches(point, axes.get(axis, ()))
    if len(found) != 1:
        raise UserError(f"no point {axis}={name_of(point) or type(point).__name__}", fix=_listed(axes))
    return found[0]


def _matches(point: Any, names: Sequence[str]) -> list[str]:
    """Return the sweep axis values in `names` that `point` refers to.

    An exact match wins. Otherwise a policy name matches every value of the form `policy key=value`.
    """
    name = name_of(point)
    if name is None:
        return []
    exact = [each for each in (name, str(point), name.rpartition(":")[2]) if each in names]
    return exact[:1] or [each for each in names if each.startswith(f"{name} ") and "=" in each]


def meant_metric(name: str, known: Sequence[str]) -> str:
    """Return a "did you mean" hint for an unknown metric name."""
    listed = "the result's .metrics has all names, and `libra list metrics` explains them"
    word = "tokens_per_s" if "throughput" in name.lower() else name.lower()
    similar = [each for each in known if word in each] or get_close_matches(word, known, n=1)
    if not similar:
        return listed
    return f"did you mean {' or '.join(similar[:3])}? Otherwise, {listed}"


def _listed(axes: Mapping[str, Sequence[str]]) -> str:
    return f"the sweep has { {axis: list(points) for axis, points in axes.items()} }"


def leading_first(runs: Iterable[Run]) -> list[str]:
    """Return the runs' metric names, starting with the `LEADING` metrics that any run has."""
    summaries = [run.summary for run in runs]
    known = [name for name in LEADING if any(isfinite(each.get(name, nan)) for each in summaries)]
    return list(dict.fromkeys([*known, *(name for each in summaries for name in each)]))
