"""Computes regret: by how many percent a routing policy's makespan exceeds an ideal reference.

There are two references. One is the oracle router, which knows trajectory lengths in advance. The other is
the smallest of the policies' theoretical lower bounds, which holds for all of them.

Regret is 100 * (makespan / reference - 1), for the same seed and the same values of the other sweep axes. It
is reported as the mean over seeds, with the interval of `sim.results.stats.mean_interval`. Rows that
aggregate the other axes first average over them within each seed. Seeds that lack either makespan are
omitted, and `n` counts the remaining ones. There is no interval if all seeds give the same value.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Any, Final, cast

import numpy as np
import pandas as pd

from libra.record.frames import Frame
from libra.results.run import RecordedRun
from sim.results.compared_sweep import JudgedSweep
from sim.results.labels import number
from sim.results.stats import Floats, Interval, grouped, interval_over_seeds

MAKESPAN: Final = "makespan_s"
BOUND: Final = "schedule_bound_s"
LOOSE_BOUND: Final = "makespan_bound_s"
"""The metric for a looser lower bound on the makespan, which stands in where a record has no other."""
ORACLE: Final = "oracle"
"""The `scheduler_type` of the oracle router, which knows the true trajectory lengths in advance."""
ALL: Final = "(all)"
REGRET_TITLE: Final = (
    "regret: makespan over the oracle's and over the lower bound, mean of the seeds' own ratios"
)
LOWER_BOUND: Final = "lower bound"
"""The label of the makespan's lower bound when it is plotted beside the policies."""


@dataclass(frozen=True, slots=True)
class Regret:
    """How far one routing policy's makespan exceeds an ideal router's and a theoretical lower bound.

    Attributes:
        others: The values of the other sweep axes, or `(all)` for the mean over them.
        point: The policy's name.
        makespan_s: The mean over seeds.
        to_oracle: The excess in percent over the oracle router, which knows trajectory lengths in advance, as
            (interval, number of seeds). None without an oracle.
        to_bound: The same for the lower bound. None without bounds.
    """

    others: Mapping[str, str]
    point: str
    makespan_s: float
    to_oracle: tuple[Interval, int] | None
    to_bound: tuple[Interval, int] | None


def policy_axis(sweep: JudgedSweep[RecordedRun]) -> str:
    """Return the sweep axis that varies the routing policy, or "" if there is none.

    The axis is detected from the runs' configs. If no config was recorded, an axis named `policy` is used.
    """
    most_configs: dict[str, int] = {}
    for axis in sweep.axes:
        found: dict[str, set[str]] = {}
        for point, scheduling in sweep.scheduling:
            if scheduling is not None:
                found.setdefault(point[axis], set()).add(json.dumps(scheduling, sort_keys=True))
        if len({frozenset(one) for one in found.values()}) > 1:
            # An axis that sets the routing has a single routing config at each of its values.
            most_configs[axis] = max(map(len, found.values()))
    if most_configs:
        return min(most_configs, key=most_configs.__getitem__)
    unknown = all(scheduling is None for _, scheduling in sweep.scheduling)
    return "policy" if unknown and "policy" in sweep.axes else ""


def oracle_point(sweep: JudgedSweep[RecordedRun], axis: str) -> str:
    """Return the value of `axis` whose router knows trajectory lengths in advance, or "" if none does."""
    for point, scheduling in sweep.scheduling:
        if isinstance(scheduling, dict) and cast(dict[str, Any], scheduling).get("scheduler_type") == ORACLE:
            return point[axis]
    return ""


def regrets(sweep: JudgedSweep[RecordedRun]) -> list[Regret]:
    """Return how far each routing policy's makespan exceeds an ideal router's and a lower bound.

    There is a row per policy and combination of the other sweep axes, in grid order. The means over all
    combinations follow.
    """
    axis = policy_axis(sweep)
    if not axis or MAKESPAN not in sweep.frame:
        return []
    others = [name for name in sweep.axes if name != axis]
    oracle = oracle_point(sweep, axis)
    parts = grouped(_with_bounds(sweep.frame), others)
    per_seed: dict[str, list[tuple[Floats, Floats, Floats]]] = {}
    rows: list[Regret] = []
    for place, part in parts:
        columns = {
            point: _by_seed(part[part[axis] == point], sweep.file.seeds) for point in sweep.file.axes[axis]
        }
        best_s = columns[oracle][0] if oracle else np.full(len(sweep.file.seeds), np.nan)
        bound_s = np.fmin.reduce([own_s for _, own_s in columns.values()])
        for point, (makespan_s, _) in columns.items():
            if not np.isfinite(makespan_s).any():
                continue
            both = (makespan_s, _percent(makespan_s, best_s), _percent(makespan_s, bound_s))
            per_seed.setdefault(point, []).append(both)
            rows.append(_row(place, point, *both))
    if len(parts) > 1:
        everywhere = dict.fromkeys(others, ALL)
        for point, found in per_seed.items():
            if len(found) == len(parts):  # A mean over fewer combinations would not be comparable.
                means = (np.mean([one[i] for one in found], axis=0) for i in range(3))
                rows.append(_row(everywhere, point, *means))
    return rows


def regret_rows(sweep: JudgedSweep[RecordedRun]) -> list[list[str]]:
    """Return the table of each routing policy's excess makespan as rows of strings, header first.

    Return [] if there is no reference to compare with (an oracle router or a lower bound).
    """
    found = regrets(sweep)
    axis = policy_axis(sweep)
    kinds = [
        (name, which)
        for name, which in (("oracle", "to_oracle"), ("bound", "to_bound"))
        if any(getattr(row, which) is not None for row in found)
    ]
    if not kinds:
        return []
    others = [name for name in sweep.axes if name != axis]
    head = [*others, axis, "makespan s"]
    for name, _ in kinds:
        head += [f"over {name} %", "95 % interval", "+-"]
    rows = [[*head, "n"]]
    for row in found:
        cells = [*(row.others[name] for name in others), row.point, number(row.makespan_s)]
        count = 0
        for _, which in kinds:
            value: tuple[Interval, int] | None = getattr(row, which)
            cells += _interval_cells(value)
            count = max(count, value[1] if value else 0)
        rows.append([*cells, str(count)])
    return rows


def regret_notes(sweep: JudgedSweep[RecordedRun]) -> list[str]:
    """Return footnotes for the table of routing policies' excess makespan, or why there is no table."""
    axis = policy_axis(sweep)
    if not axis:
        return ["no regret: no axis of this sweep changes the router"]
    notes: list[str] = []
    if not oracle_point(sweep, axis):
        notes.append(
            f"to compare with the oracle, add a point with scheduler_type: {ORACLE} to the axis {axis}"
        )
    found = regrets(sweep)
    if not any(row.to_bound for row in found):
        notes.append("no distance to the bound: these records have no makespan_bound_s")
    elif _with_bounds(sweep.frame)[BOUND].count() > sweep.frame.reindex(columns=[BOUND])[BOUND].count():
        notes.append(
            f"the bound is loose: records without {BOUND} assume the cheapest samples and any staleness"
        )
    widths = [half_width(value[0]) for row in found for value in (row.to_oracle, row.to_bound) if value]
    known = [width for width in widths if isfinite(width)]
    if known:
        wide = sum(width >= 1.0 for width in known)
        notes.append(
            f"+-: half the interval's width, in % points; the largest is {max(known):.2f}, "
            f"{wide} of {len(known)} are 1 or more"
        )
    return notes


def makespan_frame(sweep: JudgedSweep[RecordedRun]) -> Frame:
    """Return each routing policy's makespan per seed, for a bar chart.

    The theoretical lower bound comes first, as if it were a policy. The oracle router follows, and then the
    rest.
    """
    axis = policy_axis(sweep)
    frame = _with_bounds(sweep.frame[sweep.frame[MAKESPAN].notna()])
    keys = [*(name for name in sweep.axes if name != axis), "seed"]
    # The smallest bound holds for every policy.
    least = frame.groupby(keys, sort=False)[BOUND].min().reset_index()
    least = least.rename(columns={BOUND: MAKESPAN}).assign(**{axis: LOWER_BOUND}).dropna(subset=[MAKESPAN])
    is_oracle = frame[axis] == oracle_point(sweep, axis)
    parts = [least, frame[is_oracle], frame[~is_oracle]]
    return pd.concat([part[[axis, *keys, MAKESPAN]] for part in parts if len(part)], ignore_index=True)


def half_width(interval: Interval) -> float:
    """Return half of a confidence interval's width, or NaN if it has no bounds."""
    return (interval.high - interval.low) / 2


def _row(
    place: Mapping[str, str], point: str, makespan_s: Floats, to_oracle: Floats, to_bound: Floats
) -> Regret:
    return Regret(
        place, point, float(np.nanmean(makespan_s)), _known_interval(to_oracle), _known_interval(to_bound)
    )


def _known_interval(percents: Floats) -> tuple[Interval, int] | None:
    known = percents[np.isfinite(percents)]
    return (interval_over_seeds(known), len(known)) if len(known) else None


def _interval_cells(value: tuple[Interval, int] | None) -> list[str]:
    if value is None:
        return ["-", "-", "-"]
    interval, _ = value
    if not isfinite(interval.low):
        return [f"{interval.mean:+.2f}", "-", "-"]
    bounds = f"{interval.low:+.2f} .. {interval.high:+.2f}"
    return [f"{interval.mean:+.2f}", bounds, f"{half_width(interval):.2f}"]


def _percent(values: Floats, reference: Floats) -> Floats:
    with np.errstate(divide="ignore", invalid="ignore"):
        return 100.0 * (values / reference - 1.0)


def _by_seed(cells: Frame, seeds: list[int]) -> tuple[Floats, Floats]:
    """Return the runs' makespans and theoretical minimum makespans, ordered by `seeds`, NaN if missing."""
    ordered = cells.set_index("seed").reindex(seeds)
    return ordered[MAKESPAN].to_numpy(dtype=np.float64), ordered[BOUND].to_numpy(dtype=np.float64)


def _with_bounds(frame: Frame) -> Frame:
    """Return `frame` with each missing makespan lower bound replaced by the looser `makespan_bound_s`."""
    bounds = frame.reindex(columns=[BOUND, LOOSE_BOUND])
    return frame.assign(**{BOUND: bounds[BOUND].fillna(bounds[LOOSE_BOUND])})
