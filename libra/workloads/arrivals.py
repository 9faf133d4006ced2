"""Conversion of a trace's times to seconds, with notes on any assumed unit."""

import re
from collections.abc import Collection
from typing import Final

import numpy as np

from libra.core.errors import Key, UserError
from libra.core.findings import Finding
from libra.system.tables.table import Table
from libra.workloads.table import Floats

_PER_SECOND: Final = {"s": 1.0, "ms": 1e3, "us": 1e6, "ns": 1e9}
_SET_UNIT: Final = ("set ", Key("workload.time_unit"), " to ")
_UNIT_NAMES: Final = {"s": "seconds", "ms": "milliseconds", "us": "microseconds", "ns": "nanoseconds"}
_SPELLINGS: Final = {
    "ms": r"ms|msecs?|milli(s|secs?|seconds?)?",
    "us": r"[uµμ]s|usecs?|micro(s|secs?|seconds?)?",
    "ns": r"ns|nsecs?|nano(s|secs?|seconds?)?",
    "s": r"s|secs?|seconds",
    "min": r"mins|minutes",
    "h": r"hrs|hours",
}
DURATION_UNITS: Final = _PER_SECOND | {"min": 1 / 60, "h": 1 / 3600}
"""How many of each unit make a second."""
_DURATIONS: Final = ("tool_latency_s", "tool_timeout_s", "start_latency_s")
LATEST_UNIX_S: Final = 1e11
"""The largest plausible Unix time in seconds (year 5138). Larger values must be in a smaller unit."""
_UNIX_S: Final = (1e9, 4e9)
"""The range of Unix times, in seconds, for the years 2001 to 2096."""
_LONGEST_SPAN_S: Final = 2 * 365 * 86_400.0
_LONGEST_GAP_S: Final = 6 * 3600.0
"""The largest plausible median gap between ten or more arrivals. A longer gap, or a span above
`_LONGEST_SPAN_S`, implies a smaller time unit.
"""
_LATE_START_S: Final = 1.0


def seconds_of(table: Table, column: str, unit: str | None) -> Floats:
    """Read a column of dates, or of numbers in `unit` (seconds by default), as seconds.

    Raises:
        UserError: If the values are invalid or do not fit `unit`.
    """
    if table.has_dates(column):
        if unit is not None:
            raise UserError(
                f"{table.path} has dates, which need no unit; remove the key", key="workload.time_unit"
            )
        return table.elapsed_s(column)
    values = table.floats(column, required=True)
    seconds = values / _PER_SECOND[unit or "s"]
    if seconds[0] > LATEST_UNIX_S:
        fix = (_SET_UNIT, "ms, us or ns")
        raise table.error(0, column, f"{values[0]:.0f} is too late for a time in {unit or 'seconds'}", fix)
    return seconds


def read_arrivals(
    table: Table, column: str, given: str | None, assumed: str = "s"
) -> tuple[Floats, list[Finding]]:
    """Return a column's arrival times in seconds, and a note if their unit is uncertain.

    The unit is uncertain if it was assumed, or if it contradicts the column's name.

    Args:
        given: The time unit that the user configured, if any.
        assumed: The unit to use if `given` is None.

    Raises:
        UserError: If the column's name or values contradict the assumed unit.
    """
    if table.has_dates(column):
        return seconds_of(table, column, given), []
    name, unit = table.labels.get(column, column), given or assumed
    named = unit_in_name(name)
    if given is None and named not in (None, unit):
        raise UserError(
            f"{table.header_place}: column {name} would be read as {_UNIT_NAMES[unit]}, but its name says otherwise",
            fix=(_SET_UNIT, named),
        )
    seconds = seconds_of(table, column, given or (None if unit == "s" else unit))
    if given is None:
        _check_values(table, column, seconds, unit)
    if named == unit or (given and not named):
        return seconds, []
    why = (
        "as workload.time_unit says, and not its name"
        if given
        else "an assumption that workload.time_unit overrides"
    )
    text = f"column {name} is read as {_UNIT_NAMES[unit]} ({why}), so arrivals span {np.ptp(seconds):,.6g} s"
    return seconds, [Finding.note("time_unit", text, key="workload.time_unit")]


def words_of(name: str) -> list[str]:
    """Split a column name into lowercase words."""
    return re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())


def unit_in_name(name: str, units: Collection[str] = _PER_SECOND) -> str | None:
    """Return which of `units` a column name states, as in `arrival_ms`, `time (ms)` or `timeUnixNano`."""
    found = (
        unit for word in reversed(words_of(name)) for unit in units if re.fullmatch(_SPELLINGS[unit], word)
    )
    return next(found, None)


def _check_values(table: Table, column: str, seconds: Floats, unit: str) -> None:
    first = seconds[0] * _PER_SECOND[unit]
    unix_unit = next(
        (each for each, per in _PER_SECOND.items() if _UNIX_S[0] <= first / per < _UNIX_S[1]), unit
    )
    if unix_unit != unit:
        what = f"{first:.0f} is a Unix time in {_UNIT_NAMES[unix_unit]}, but would be read as {_UNIT_NAMES[unit]}"
        raise table.error(0, column, what, (_SET_UNIT, unix_unit))
    gaps_s = np.diff(np.unique(seconds))
    if gaps_s.sum() > _LONGEST_SPAN_S or (len(gaps_s) >= 9 and np.median(gaps_s) > _LONGEST_GAP_S):
        what = f"read as {_UNIT_NAMES[unit]}, {len(seconds):,} rows span {gaps_s.sum() / 86_400:,.0f} days"
        raise table.error(int(seconds.argmax()), column, what, (_SET_UNIT, "s, ms, us or ns"))


def with_durations_in_seconds(table: Table) -> tuple[Table, list[Finding]]:
    """Convert duration columns to seconds if their name in the file specifies another unit.

    Return the new table and a note for each converted column.
    """
    notes: list[Finding] = []
    for column in _DURATIONS:
        name = table.labels.get(column, column)
        if column in table.columns and (unit := unit_in_name(name, DURATION_UNITS) or "s") != "s":
            seconds = table.floats(column, required=False) / DURATION_UNITS[unit]
            table = table.with_columns(**{column: np.where(np.isnan(seconds), "", seconds.astype(str))})
            notes.append(
                Finding.detail(
                    "time_unit", f"column {name} is read as {_UNIT_NAMES.get(unit, unit)}, as its name says"
                )
            )
    return table, notes


def rebased(arrival_s: Floats, notes: list[Finding]) -> Floats:
    """Shift arrival times to start at 0 if the first is later than 1 s, and record that in `notes`."""
    first_s = float(np.min(arrival_s))
    if first_s <= _LATE_START_S:
        return arrival_s
    notes.append(
        Finding.detail(
            "shifted_arrivals", f"the first arrival is at {first_s:.12g} s: times are shifted to start at 0"
        )
    )
    return arrival_s - first_s
