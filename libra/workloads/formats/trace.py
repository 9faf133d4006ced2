"""What every trace format is given and what it returns."""

import difflib
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

from libra.core._parts import Key, Option
from libra.core.errors import UserError
from libra.system.tables.names import folded, listed
from libra.system.tables.table import Table
from libra.workloads.table import Ints, Prefix

Kind = Literal["turns", "requests"]
TimeUnit = Literal["s", "ms", "us", "ns"]

BLOCK_TOKENS: Final = 512
"""Tokens of a prefix block in the Mooncake trace (its data card)."""

TIME_COLUMNS: Final = ("t", "arrival_s")
TASK_COLUMNS: Final = ("prompt_id", "task_id", "task_index", "task", "group_id", "group")
SOURCE_COLUMNS: Final = ("data_source", "env_name", "source")
REWARD_COLUMNS: Final = ("reward", "resolved")
TOOL_COLUMNS: Final = ("tool_name", "tool_class", "tool")
TOKEN_COLUMNS: Final = ("prompt_tokens", "output_tokens")
PAYLOAD_COLUMNS: Final = ("payload_tokens", "payload_chars")
ALTERNATIVES: Final = (
    TIME_COLUMNS,
    TASK_COLUMNS,
    REWARD_COLUMNS,
    TOOL_COLUMNS,
    PAYLOAD_COLUMNS,
    SOURCE_COLUMNS,
)
"""Of each group, the first column that a file has is used."""

COLUMNS: Final[dict[Kind, tuple[str, ...]]] = {
    "requests": (*TIME_COLUMNS, *TOKEN_COLUMNS, "request_id", "hash_ids", "reused_prefix_blocks", "blocks"),
    "turns": (
        *("trajectory_id", "turn", *TOKEN_COLUMNS, *TOOL_COLUMNS, "tool_ok", "tool_latency_s", "timeout"),
        *("tool_timeout_s", *PAYLOAD_COLUMNS, *TASK_COLUMNS, *REWARD_COLUMNS, "arrival_s"),
        *("shared_tokens", "forked_tokens", "start_latency_s", "step", *SOURCE_COLUMNS),
    ),
}
"""Libra's own columns."""

_TOOL_WORDS: Final = frozenset(
    ["tool", "tools", "env", "environment", "exec", "execution", "sandbox", "action"]
)
_DURATION_WORDS: Final = frozenset(
    ["latency", "duration", "elapsed", "wait", "time", "times", "s", "sec", "secs", "seconds", "ms"]
)
_OTHER_TIME_WORDS: Final = frozenset(["start", "started", "end", "ended", "timeout", "limit", "stamp", "at"])

AS_WRITTEN: Final = "workload.tidy=false reads every row as it stands"
MAPPING_HINT: Final = (Key("workload.columns"), Option(" (or --column of `check`)", ""))


@dataclass(frozen=True)
class ReadOptions:
    """The settings of a workload that decide how its file is read. `tokenizer` is a path or a Hub name."""

    columns: Mapping[str, str] = field(default_factory=dict[str, str])
    limit: int | None = None
    tokenizer: str | None = None
    time_unit: TimeUnit | None = None
    block_tokens: int = BLOCK_TOKENS
    tidy: bool = True
    details: bool = True
    recorded_usage: bool = True


@dataclass(frozen=True)
class Trace:
    """A trace in Libra's columns, with times in seconds. `notes` says what was assumed or left out.

    shared_tokens: for each row, the leading tokens known to equal the previous turn's prompt, or -1.
    openings: for each trajectory, what its first prompt shares with earlier trajectories.
    groups_by_step: a prompt's trajectories of each `step` are a group of their own.
    groups: a number for each trajectory's group, if the file names them apart from prompts.
    has_batches: a step holds its batch, and not what finished meanwhile. warnings: what every result must say.
    """

    format: str
    kind: Kind
    table: Table
    notes: tuple[str, ...] = ()
    block_tokens: int = BLOCK_TOKENS
    shared_tokens: Ints | None = None
    openings: tuple[Prefix, ...] | None = None
    groups_by_step: bool = False
    groups: Ints | None = None
    has_batches: bool = True
    warnings: tuple[str, ...] = ()


def check_mapping(columns: Mapping[str, str], allowed: Collection[str], what: str) -> None:
    """Raise `UserError` if the mapping has a key that is not in `allowed`."""
    for name in columns:
        if name not in allowed:
            raise UserError(
                f"is not a column of {what}; write Libra's name as the key and the file's as the value. "
                f"Libra's are {', '.join(allowed)}",
                key=f"workload.columns.{name}",
            )


def counted(count: int, what: str) -> list[str]:
    """Return a note with the count, or none if it is 0."""
    return [f"{count} {what}"] if count else []


def ignored_columns(table: Table, known: Collection[str]) -> list[str]:
    """Return a note that names the columns which were not read, and the near misses among them."""
    if not table.unused:
        return []
    missing = {folded(name): name for name in known if name not in (*table.columns, "step", *SOURCE_COLUMNS)}
    near = [
        f"{missing[match]}: {name}"
        for name in table.unused
        for match in difflib.get_close_matches(folded(name), missing, n=1, cutoff=0.85)
    ]
    hint = f"; if one is meant, set workload.columns to {{{listed(near)}}}" if near else ""
    return [f"columns ignored: {listed(table.unused)}{hint}"]


def unread_tool_times(table: Table) -> list[str]:
    """Return a warning if a table has no `tool_latency_s`, but an unread column that is named like tool times."""
    if table.has("tool_latency_s"):
        return []
    has_tools = table.first_of(*TOOL_COLUMNS) is not None
    names = [name for name in table.unused if _looks_like_tool_time(name, has_tools=has_tools)]
    if not names:
        return []
    return [
        f"the column {names[0]} looks like tool times but is not read, so tool calls take 0 s; to read it, set "
        f"workload.columns to {{tool_latency_s: {names[0]}}}"
    ]


def _looks_like_tool_time(name: str, *, has_tools: bool) -> bool:
    """Beside a column of tools, a bare `latency` or `duration` counts too."""
    words = set(re.findall(r"[a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))
    if words & _OTHER_TIME_WORDS or not words & _DURATION_WORDS:
        return False
    is_bare = has_tools and words <= _DURATION_WORDS and bool(words & {"latency", "duration"})
    return is_bare or bool(words & _TOOL_WORDS)
