"""A check that rejects a table of rollouts if its rows look like agent turns instead."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import numpy as np

from libra.core.errors import UserError
from libra.system.tables.names import find_name, folded, listed
from libra.system.tables.reader import TableFile
from libra.system.tables.table import Ints, Table
from libra.workloads.formats.trace import MAPPING_HINT, TASK_COLUMNS

_NUM_ROWS: Final = 4096
"""The number of leading rows inspected to infer a table's structure."""
_TURN: Final = re.compile(r"(turn|round)(id|idx|index|no|num|number)?")
_EPISODE: Final = re.compile(
    r"(episode|traj|trajectory|rollout|session|conversation|dialog|dialogue)(id|idx|index)?"
)
_MIN_PAIRS: Final = 4


def refuse_turn_rows(file: TableFile, table: Table, mapping: Mapping[str, str]) -> None:
    """Raise `UserError` if a table's rows may be agent turns rather than whole rollouts.

    The signs are a column that numbers turns, or growing prompts among rows with the same id. The error
    explains how to select either interpretation.
    """
    task = table.first_of(*TASK_COLUMNS)
    names = [*table.unused, *(table.labels[name] for name in (task, "step") if name and name in table.labels)]
    if not table.unused and not (task and table.has("step")):
        return
    head = file.read({name: name for name in names}, limit=min(_NUM_ROWS, table.num_rows))
    table = table.take(np.arange(head.num_rows))
    try:
        prompts = table.ints("prompt_tokens")
    except UserError:
        return  # The invalid cell is reported when the turns are read.
    tasks = table.codes(task)[1] if task else np.zeros_like(prompts)
    counters = {name: values for name in head.columns if (values := _counter(head, name)) is not None}
    named = next((name for name in counters if _TURN.fullmatch(folded(name))), None)
    episodes = [name for name in head.columns if _EPISODE.fullmatch(folded(name))]
    for name in dict.fromkeys([*episodes, *table.unused, *head.columns]):
        ids = tasks * head.num_rows + head.codes(name)[1] if head.has(name) else tasks
        for counter, turns in counters.items():
            # Growth by prompt id and step alone just means that the job's prompts get longer.
            is_read = not (find_name(name, table.unused) or find_name(counter, table.unused))
            if counter != name and not is_read and _prompts_grow(ids, turns, prompts):
                raise _ambiguous_rows_error(file, mapping, name, counter)
        if name in episodes and not named and _prompts_grow(ids, np.arange(len(ids)), prompts):
            raise _ambiguous_rows_error(file, mapping, name, None)
    if named:
        raise _ambiguous_rows_error(file, mapping, episodes[0] if episodes else "COLUMN", named)


def _counter(table: Table, name: str) -> Ints | None:
    """Return a column's values if they count from 0 or 1 without gaps, or else None."""
    with suppress(UserError):
        values = table.ints(name)
        if values.min() <= 1 and 1 < len(np.unique(values)) == np.ptp(values) + 1:
            return values
    return None


def _prompts_grow(ids: Ints, turns: Ints, prompts: Ints) -> bool:
    """Return whether rows with the same id have distinct turn numbers and nearly always growing prompts."""
    order = np.lexsort((turns, ids))
    is_same = np.diff(ids[order]) == 0
    if is_same.sum() < max(_MIN_PAIRS, len(ids) / 10) or (np.diff(turns[order])[is_same] == 0).any():
        return False
    # With only one id, the table is merely sorted by length.
    return not is_same.all() and bool(np.mean(np.diff(prompts[order])[is_same] > 0) > 0.95)


def _ambiguous_rows_error(
    file: TableFile, mapping: Mapping[str, str], ids: str, counter: str | None
) -> UserError:
    what = f"each row may be a whole rollout, or a turn of the one that {ids} names"
    if counter is None:
        return UserError(
            f"{file.path}, {file.unit} {file.header_line}: {what}",
            fix=(
                f"for rollouts remove {ids}; for turns add a column turn, and set ",
                MAPPING_HINT,
                f" to {{trajectory_id: {ids}}}",
            ),
        )
    wanted = {**mapping, "trajectory_id": ids, "turn": counter}
    pairs = ", ".join(f"{ours}: {listed([theirs])}" for ours, theirs in wanted.items())
    return UserError(
        f"{file.path}, {file.unit} {file.header_line}: {what}, numbered by {counter}",
        fix=(f"for rollouts remove {counter}; for turns set ", MAPPING_HINT, f" to {{{pairs}}}"),
    )
