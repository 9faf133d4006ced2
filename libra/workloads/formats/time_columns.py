"""Finds a turn table's times in columns of other names, and refuses those whose meaning or unit is unclear."""

from collections.abc import Mapping
from typing import Final

import numpy as np

from libra.core.errors import UserError
from libra.system.tables.names import listed
from libra.system.tables.table import Table
from libra.workloads.arrivals import DURATION_UNITS, unit_in_name, words_of
from libra.workloads.formats.trace import MAPPING_HINT, NOT_READ, TOOL_COLUMNS

_LATENCY: Final = "tool_latency_s"
_TOOL_WORDS: Final = frozenset(
    ["tool", "tools", "env", "environment", "exec", "execution", "sandbox", "action"]
)
_DURATION_WORDS: Final = frozenset(["latency", "duration", "elapsed", "wait", "time", "times"])
_OTHER_TIME_WORDS: Final = frozenset(["start", "started", "end", "ended", "timeout", "limit", "stamp", "at"])
_OTHER_COLUMNS: Final = ("tool_timeout_s", "start_latency_s")
_IMPLAUSIBLE_LATENCY_S: Final = 1000.0
_MAX_IMPLAUSIBLE_FRACTION: Final = 0.1
_MIN_IMPLAUSIBLE_VALUES: Final = 10
"""Fewer distinct values are more likely a few slow calls, or calls that ran into a time limit."""
_ABSURD_LATENCY_S: Final = 7200.0


def time_columns(table: Table, mapping: Mapping[str, str]) -> dict[str, str]:
    """Map each of Libra's missing duration columns to an unread column that states the same with its unit.

    Raises:
        UserError: If a column may hold tool times, but its meaning or unit is unclear.
    """
    found = {
        ours: name
        for ours in _OTHER_COLUMNS
        for name in table.unused
        if not (table.has(ours) or ours in mapping) and _unit(name) and _meaning(name) == _meaning(ours)
    }
    if table.has(_LATENCY) or _LATENCY in mapping:
        return found
    has_tools = table.first_of(*TOOL_COLUMNS) is not None
    names = [name for name in table.unused if _may_be_tool_time(name, has_tools=has_tools)]
    clear = [name for name in names if _unit(name) and _is_about_calls(_meaning(name))]
    if len(clear) == 1:
        return found | {_LATENCY: clear[0]}
    if names:
        name = (clear or names)[0]
        unit = "" if _unit(name) else " for seconds (for milliseconds, first end its name with _ms)"
        raise UserError(
            f"{table.header_place}: {listed(clear or names)} may hold tool times",
            fix=(
                "set ",
                MAPPING_HINT,
                f" to {{{_LATENCY}: {name}}}{unit}, or to {{{_LATENCY}: {NOT_READ}}} if not",
            ),
        )
    return found


def _unit(name: str) -> str | None:
    return unit_in_name(name, DURATION_UNITS)


def _meaning(name: str) -> set[str]:
    return {word for word in words_of(name) if not _unit(word)}


def _is_about_calls(words: set[str]) -> bool:
    return bool(words & _TOOL_WORDS) and words <= _TOOL_WORDS | _DURATION_WORDS | {"call", "in"}


def _may_be_tool_time(name: str, *, has_tools: bool) -> bool:
    """Return whether a name suggests tool times. Beside a tool column, a bare `latency` or `duration` does too."""
    words = _meaning(name)
    if words & _OTHER_TIME_WORDS or not (words & _DURATION_WORDS or _unit(name)):
        return False
    is_bare = has_tools and words <= _DURATION_WORDS and bool(words & {"latency", "duration"})
    return is_bare or bool(words & _TOOL_WORDS)


def check_latency_unit(table: Table, mapping: Mapping[str, str]) -> None:
    """Raise `UserError` if tool times in seconds look like milliseconds, unless the user's mapping confirms them."""
    name = table.labels.get(_LATENCY, _LATENCY)
    if not table.has(_LATENCY) or _unit(name) not in (None, "s") or (_unit(name) and _LATENCY in mapping):
        return
    times = table.floats(_LATENCY, required=False)
    is_slow = times > _IMPLAUSIBLE_LATENCY_S
    fraction = is_slow.sum() / max(1, (times > 0).sum())
    is_varied = len(np.unique(times[is_slow])) >= _MIN_IMPLAUSIBLE_VALUES
    if fraction > _MAX_IMPLAUSIBLE_FRACTION and (is_varied or (times > _ABSURD_LATENCY_S).any()):
        confirm = f"{{{_LATENCY}: {name if _unit(name) else _LATENCY}}}"
        rename = "" if _unit(name) else f"rename it to {_LATENCY} and "
        raise table.error(
            int(is_slow.argmax()),
            _LATENCY,
            f"{fraction:.0%} of the tool calls would take over {_IMPLAUSIBLE_LATENCY_S:,.0f} seconds",
            (
                f"for milliseconds, rename it to tool_latency_ms; for seconds, {rename}set ",
                MAPPING_HINT,
                f" to {confirm}",
            ),
        )
