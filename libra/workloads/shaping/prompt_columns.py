# pyarrow has no type stubs, so the type checker cannot infer the types of its results.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Lookup of the per-prompt dataset columns that a policy requests in its `prompt_columns`.

Policies receive the values in `TrajectoryArrived` events. The available columns depend on the workload:

- A synthetic preset has `source` and `difficulty`.
- A turn table has the columns of its files, except those that reveal rollout outcomes.
- A recorded run has the columns that its policies requested.
"""

import json
import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias, cast

import pyarrow.parquet as pq

from libra.core.errors import UserError
from libra.system.tables.delimited import csv_value
from libra.system.tables.names import find_name, listed
from libra.system.tables.reader import read_table
from libra.system.tables.streams import open_stream
from libra.system.tables.table import Cells, Table
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.formats.rollout_table import ROLLOUT_TABLE
from libra.workloads.formats.trace import COLUMNS, REWARD_COLUMNS, SOURCE_COLUMNS, TASK_COLUMNS
from libra.workloads.mix import MixWorkload, in_source, source_seed
from libra.workloads.opening import WorkloadConfig
from libra.workloads.parquet import RunWorkload
from libra.workloads.recorded import is_recorded_run, record_folder
from libra.workloads.shaping.limits import chunks_of
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from libra.workloads.turn_columns import facts_beside
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload

Columns: TypeAlias = Mapping[str, Sequence[Any]]

_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_BOOLEANS: Final = ("true", "false")
_MISSING: Final = ("nan", "na", "n/a", "#n/a", "<na>", "null", "none")
"""Common spellings of a missing value in a numeric or boolean column."""
_OUTCOMES: Final = tuple(
    name
    for name in (*COLUMNS["turns"], *REWARD_COLUMNS)
    if name not in (*TASK_COLUMNS, *SOURCE_COLUMNS, "step")
)


def missing_column(name: str, place: object, known: Iterable[str], fix: str) -> UserError:
    """Return the error for a column that a policy requests but the data lacks."""
    present = listed(list(known))
    return UserError(
        f"{place}: has no column {name!r} for a policy's prompt_columns (present: {present}); {fix}"
    )


def by_prompt(prompt_ids: Iterable[int], columns: Columns) -> Callable[[int], str]:
    """Return a function that maps a prompt id to its column values as JSON.

    Columns of numeric strings become numbers, and columns of `true` and `false` become booleans.
    """
    positions = {prompt_id: position for position, prompt_id in enumerate(prompt_ids)}
    typed = {name: _typed(cells) for name, cells in columns.items()}
    num_ids = max(positions, default=0) + 1  # Each new draw of a trace shifts its prompt ids by this.

    def columns_of(prompt_id: int) -> str:
        position = positions.get(prompt_id % num_ids)  # The planner's short simulations use other prompt ids.
        row = {name: None if position is None else cells[position] for name, cells in typed.items()}
        return json.dumps(row, default=str)

    return columns_of


def _typed(cells: Sequence[Any]) -> list[Any]:
    values = [None if _is_empty(cell) else cell for cell in cells]
    texts = [None if cell is None else str(cell).strip().lower() for cell in values]
    known = {text for text in texts if text is not None and text not in _MISSING}
    if known and (known.issubset(_BOOLEANS) or all(map(_NUMBER.fullmatch, known))):
        return [json.loads(text) if text in known else None for text in texts]
    return values


def _is_empty(cell: Any) -> bool:
    return (isinstance(cell, str) and not cell) or (isinstance(cell, float) and math.isnan(cell))


def workload_columns(
    config: WorkloadConfig, names: Sequence[str], seed: int, base_dir: Path
) -> Callable[[int], str]:
    """Return a function that maps a simulated workload's prompt id to the requested columns as JSON.

    Raises:
        UserError: If the workload lacks one of the columns.
    """
    if isinstance(config, MixWorkload):
        return _mix_columns(config, names, seed, base_dir)
    if isinstance(config, EnvironmentWorkload) and config.simulated is not None:
        config = config.simulated
    if isinstance(config, PresetWorkload):
        return _preset_columns(config, names, seed)
    prompt_ids: Sequence[int] = ()
    columns: Columns = {}
    if isinstance(config, TurnTableWorkload):
        prompt_ids, columns = _turn_table_columns(config, names, base_dir)
    elif isinstance(config, RunWorkload) and is_recorded_run(base_dir / config.path):
        prompt_ids, columns = _record_columns(record_folder(base_dir / config.path))
    return by_prompt(prompt_ids, {name: columns[_column(name, columns)] for name in names})


def _mix_columns(mix: MixWorkload, names: Sequence[str], seed: int, base_dir: Path) -> Callable[[int], str]:
    parts: list[Callable[[int], str]] = []
    for name, source in mix.sources.items():
        with in_source(name):
            parts.append(workload_columns(source.workload, names, source_seed(seed, name), base_dir))
    return lambda prompt_id: parts[prompt_id % len(parts)](prompt_id // len(parts))


def _column(name: str, known: Collection[str]) -> str:
    """Return the workload's name for the column that a policy requests as `name`, or raise UserError."""
    if (found := find_name(name, known)) is None:
        raise missing_column(name, "workload", known, "simulate a turn table that has it")
    return found


def _preset_columns(config: PresetWorkload, names: Sequence[str], seed: int) -> Callable[[int], str]:
    source = SyntheticSource(config, seed=seed, n_samples=1)
    keys = {name: _column(name, ("source", "difficulty")) for name in names}

    def columns_of(prompt_id: int) -> str:
        row = {"source": config.preset, "difficulty": source.difficulty(prompt_id)}
        return json.dumps({name: row[key] for name, key in keys.items()})

    return columns_of


def _turn_table_columns(
    config: TurnTableWorkload, names: Sequence[str], base_dir: Path
) -> tuple[list[int], Columns]:
    """Return a trace's prompt ids, and each prompt's values for the columns in `names`.

    A prompt's values come from the first row of one of its trajectories.
    """
    source = TurnTableSource(config, seed=0, n_samples=1, base_dir=base_dir)
    own_names = [config.columns.get(name) or source.labels.get(name, name) for name in _OUTCOMES]
    for name in names:
        if find_name(name, (*_OUTCOMES, *own_names)):
            raise UserError(
                f"prompt_columns: {name!r} is not known before a rollout; take it from the events"
            )
    trajectories: dict[int, str] = {}
    for chunk in chunks_of(source):
        for prompt_id, name in zip(chunk.prompt_id.tolist(), chunk.source_id, strict=True):
            trajectories[prompt_id] = min(name, trajectories.get(prompt_id, name))
    path = base_dir / config.path
    facts = facts_beside(path) if config.trajectories_path is None else base_dir / config.trajectories_path
    columns: dict[str, list[Any]] = {}
    for file, key in ((facts, "trajectory_id"), (path, config.columns.get("trajectory_id", "trajectory_id"))):
        if file is None or not file.is_file():
            continue
        table = read_table(file, (key, *names, *source.labels.values()))
        is_by_row = file == path and source.format == ROLLOUT_TABLE
        if not is_by_row and key not in table.columns:
            continue
        rows: dict[str, int] = {}
        for row, name in enumerate(source.trajectory_names() if is_by_row else table.columns[key]):
            rows.setdefault(name, row)
        for column in table.columns:
            if not find_name(column, own_names):
                columns[column] = _values(table, column, [rows.get(name) for name in trajectories.values()])
    return list(trajectories), columns


def _values(table: Table, column: str, rows: Sequence[int | None]) -> list[Any]:
    """Return a column's values at `rows`, with the same types as the executor would read from the file."""
    stored = cast(Cells, table.columns).array(column).to_pylist()
    picked = [None if row is None else stored[row] for row in rows]
    if open_stream(table.path).container != "delimited":
        return picked
    texts = [(cell or "").strip() for cell in picked]
    return list(map(csv_value, _with_decimal_points(texts) if table.decimal_comma else texts))


def _with_decimal_points(cells: list[str]) -> list[str]:
    changed = [cell.replace(",", ".") for cell in cells]
    return changed if all(_NUMBER.fullmatch(c) for c in changed if c and c.lower() not in _MISSING) else cells


def _record_columns(directory: Path) -> tuple[list[int], Columns]:
    path = directory / "events.parquet"
    if "columns" not in pq.read_schema(path).names:
        return [], {}
    events = pq.read_table(path, columns=["prompt_id", "columns"]).drop_null().to_pydict()
    texts = dict(zip(events["prompt_id"], events["columns"], strict=True))
    rows = [json.loads(text or "{}") for text in texts.values()]
    return list(texts), {name: [row[name] for row in rows] for name in (rows[0] if rows else ())}
