# pyarrow ships no types: what comes out of it is unknown to the type checker in this file.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""The columns of each prompt that policies ask for in `prompt_columns`, as `TrajectoryArrived` carries them.

A preset has `source` and `difficulty`. A turn table has its own columns and those of its trajectories table, except
those that tell the future. A recorded run has the ones that its policies asked for.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias

import pyarrow.parquet as pq

from libra.core.errors import UserError
from libra.system.tables.names import find_name, listed
from libra.system.tables.reader import read_table
from libra.workloads._shaping.limits import chunks_of
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.formats.trace import COLUMNS, REWARD_COLUMNS, TASK_COLUMNS
from libra.workloads.opening import WorkloadConfig
from libra.workloads.parquet import RunWorkload
from libra.workloads.recorded import is_recorded_run, record_folder
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload, facts_beside

Columns: TypeAlias = Mapping[str, Sequence[Any]]

_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_OUTCOMES: Final = tuple(name for name in (*COLUMNS["turns"], *REWARD_COLUMNS) if name not in TASK_COLUMNS)


def missing_column(name: str, place: object, known: Iterable[str], fix: str) -> UserError:
    """Return the error for a column that a policy asks for in vain."""
    present = listed(list(known))
    return UserError(
        f"{place}: has no column {name!r} for a policy's prompt_columns (present: {present}); {fix}"
    )


def by_prompt(prompt_ids: Iterable[int], columns: Columns) -> Callable[[int], str]:
    """Return a function from a prompt's id to its columns as JSON. A column of numerals becomes numbers."""
    positions = {prompt_id: position for position, prompt_id in enumerate(prompt_ids)}
    typed = {name: _typed(cells) for name, cells in columns.items()}

    def columns_of(prompt_id: int) -> str:
        position = positions.get(prompt_id)  # The planner's short simulations have prompts of their own.
        row = {name: None if position is None else cells[position] for name, cells in typed.items()}
        return json.dumps(row, default=str)

    return columns_of


def _typed(cells: Sequence[Any]) -> list[Any]:
    values = [None if isinstance(cell, str) and not cell else cell for cell in cells]
    if all(cell is None or (isinstance(cell, str) and _NUMBER.fullmatch(cell)) for cell in values):
        return [None if cell is None else json.loads(cell) for cell in values]
    return values


def workload_columns(
    config: WorkloadConfig, names: Sequence[str], seed: int, base_dir: Path
) -> Callable[[int], str]:
    """Return the named columns of a simulated workload's prompts. Raises UserError for one that it lacks."""
    if isinstance(config, EnvironmentWorkload) and config.simulated is not None:
        config = config.simulated
    prompt_ids: Sequence[int] = ()
    columns: Columns = {}
    if isinstance(config, PresetWorkload):
        prompt_ids = range(config.num_prompts)
        difficulty = SyntheticSource(config, seed=seed, n_samples=1).difficulties()
        columns = {"source": [config.preset] * config.num_prompts, "difficulty": difficulty}
    elif isinstance(config, TurnTableWorkload):
        prompt_ids, columns = _of_turn_table(config, names, base_dir)
    elif isinstance(config, RunWorkload) and is_recorded_run(base_dir / config.path):
        prompt_ids, columns = _of_record(record_folder(base_dir / config.path))
    found = {name: find_name(name, columns) for name in names}
    for name in names:
        if found[name] is None:
            raise missing_column(name, "workload", columns, "simulate a turn table that has it")
    return by_prompt(prompt_ids, {name: columns[key] for name, key in found.items() if key})


def _of_turn_table(
    config: TurnTableWorkload, names: Sequence[str], base_dir: Path
) -> tuple[list[int], Columns]:
    """A prompt has the cells in the first row of one of its trajectories."""
    own_names = [config.columns.get(name, name) for name in _OUTCOMES]
    for name in names:
        if find_name(name, (*_OUTCOMES, *own_names)):
            raise UserError(
                f"prompt_columns: {name!r} is not known before a rollout; take it from the events"
            )
    trajectories: dict[int, str] = {}
    for chunk in chunks_of(TurnTableSource(config, seed=0, n_samples=1, base_dir=base_dir)):
        for prompt_id, name in zip(chunk.prompt_id.tolist(), chunk.source_id, strict=True):
            trajectories[prompt_id] = min(name, trajectories.get(prompt_id, name))
    path = base_dir / config.path
    facts = facts_beside(path) if config.trajectories_path is None else base_dir / config.trajectories_path
    columns: dict[str, list[str]] = {}
    for file, key in ((facts, "trajectory_id"), (path, config.columns.get("trajectory_id", "trajectory_id"))):
        if (
            file is None
            or not file.is_file()
            or key not in (table := read_table(file, (key, *names))).columns
        ):
            continue
        rows: dict[str, int] = {}
        for row, name in enumerate(table.columns[key]):
            rows.setdefault(name, row)
        for column in table.columns:
            if not find_name(column, own_names):
                cells = table.columns[column]
                picked = [cells[rows[name]] if name in rows else "" for name in trajectories.values()]
                columns[column] = _with_decimal_points(picked) if table.decimal_comma else picked
    return list(trajectories), columns


def _with_decimal_points(cells: list[str]) -> list[str]:
    changed = [cell.replace(",", ".") for cell in cells]
    return changed if all(not cell or _NUMBER.fullmatch(cell) for cell in changed) else cells


def _of_record(directory: Path) -> tuple[list[int], Columns]:
    path = directory / "events.parquet"
    if "columns" not in pq.read_schema(path).names:
        return [], {}
    events = pq.read_table(path, columns=["prompt_id", "columns"]).drop_null().to_pydict()
    texts = dict(zip(events["prompt_id"], events["columns"], strict=True))
    rows = [json.loads(text or "{}") for text in texts.values()]
    return list(texts), {name: [row[name] for row in rows] for name in (rows[0] if rows else ())}
