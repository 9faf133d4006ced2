"""Arranges a sweep's variants into curves of a metric against one numeric setting."""

from collections.abc import Mapping
from math import isfinite, nan
from typing import cast

import numpy as np

from libra.core.names import alternatives
from libra.results.arguments import refuse
from libra.results.run import RecordedRun
from sim.results.compared_sweep import JudgedSweep
from sim.results.data.job_differences import policy_name
from sim.results.data.sweep import Setting
from sim.results.data.sweep_files import CellKey
from sim.results.labels import label, named
from sim.results.plots.sweep import Curves
from sim.results.stats import Interval, interval_over_seeds


def setting_named(given: str, columns: Mapping[str, Setting]) -> Setting:
    """Look up a swept setting by column name, short name or config key, or raise `UserError`."""
    for column, setting in columns.items():
        if isinstance(cast(object, given), str) and given in (column, setting.name, setting.key):
            return setting
    known = [setting.name for setting in columns.values()]
    refuse("setting", given, f"give a number that varies in this sweep; {alternatives(str(given), known)}")


def means(sweep: JudgedSweep[RecordedRun], metric: str) -> dict[CellKey, Interval]:
    """Return each variant's mean and confidence interval over seeds, in the metric's display unit."""
    found: dict[CellKey, Interval] = {}
    for point in sweep.file.points():
        values = sweep.at(point)[metric].dropna().to_numpy(np.float64)
        if len(values):
            found[tuple(point.values())] = interval_over_seeds(values * label(metric).scale)
    return found


def changes(sweep: JudgedSweep[RecordedRun], metric: str) -> dict[CellKey, Interval]:
    """Return each variant's per-seed difference from its baseline, as a mean and interval in percent.

    Baselines get 0.
    """
    found: dict[CellKey, Interval] = {}
    for row in sweep.differences(metric):
        if row.axis == sweep.axis and isfinite(row.relative_percent):
            baseline, arm = (tuple(point[axis] for axis in sweep.axes) for point in row.points)
            found[baseline] = Interval(0.0, nan, nan, "none")
            found[arm] = Interval(row.relative_percent, row.low_percent, row.high_percent, row.method)
    return found


def curves_of(
    sweep: JudgedSweep[RecordedRun],
    setting: Setting,
    others: Mapping[str, Setting],
    values: Mapping[CellKey, Interval],
) -> Curves:
    """Group a sweep's variants into curves of a metric against `setting`.

    Variants that differ only in the axis that varies `setting` share a curve. If the setting is a policy's, each
    policy gets its own. A variant without the setting becomes a horizontal line.

    Args:
        others: All swept settings, for labelling the curves.
        values: Each variant's metric.
    """
    places = {arm: place for arm, place in setting.values.items() if isfinite(place) and arm in values}
    along = _axis_of(places, len(sweep.axes))
    members: dict[str, list[CellKey]] = {}
    for arm in places:
        words = [named(axis, point) for axis, point in zip(sweep.axes, arm, strict=True)]
        words[along : along + 1] = _policy_label(sweep, arm, setting, others)
        members.setdefault(", ".join(words), []).append(arm)
    lines: dict[str, list[tuple[float, Interval]]] = {}
    for name, arms in members.items():
        is_function = len({places[arm] for arm in arms}) == len(arms)
        for arm in sorted(arms, key=places.__getitem__):
            lines.setdefault(name if is_function else _name(sweep, arm), []).append(
                (places[arm], values[arm])
            )
    levels = {_name(sweep, arm): value for arm, value in values.items() if arm not in places}
    return Curves(lines, levels)


def _axis_of(places: Mapping[CellKey, float], num_axes: int) -> int:
    """Return the index of the sweep axis along which the plotted setting takes the most values.

    Args:
        places: The setting's value in each variant.
    """

    def most_values(position: int) -> int:
        found: dict[CellKey, set[float]] = {}
        for arm, place in places.items():
            found.setdefault(arm[:position] + arm[position + 1 :], set()).add(place)
        return max(map(len, found.values()), default=0)

    return max(range(num_axes), key=most_values, default=0)


def _policy_label(
    sweep: JudgedSweep[RecordedRun], arm: CellKey, setting: Setting, others: Mapping[str, Setting]
) -> list[str]:
    """Return `[label]` for the curve of variant `arm`, or [] unless `setting` is a scheduling policy's.

    The label is the policy's name, followed by the values of its other swept settings.
    """
    if setting.role is None or not (runs := sweep.runs(dict(zip(sweep.axes, arm, strict=True)))):
        return []
    words = [policy_name(setting.role, runs[0].record.config)]
    for other in others.values():
        values = {value for each, value in other.values.items() if each in setting.values}
        if other.role == setting.role and other is not setting and len(values) > 1 and arm in other.values:
            words.append(f"{other.name}={other.values[arm]:g}")
    return [" ".join(words)]


def _name(sweep: JudgedSweep[RecordedRun], arm: CellKey) -> str:
    return ", ".join(named(axis, point) for axis, point in zip(sweep.axes, arm, strict=True))
