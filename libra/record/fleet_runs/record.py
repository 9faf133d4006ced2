# pyarrow has no type stubs, so the checks for unknown types are off in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false, reportUnknownParameterType=false
"""Reads and writes the Parquet tables that record a fleet run (see `libra.record.directory`).

The same run always writes the same bytes. The tables are:

- `events` and `commands`: The controller's exact input and output. There are few rows, so their fields share
  one JSON column. Missing fields get their defaults.
- `slices` and `shares`: GPU ownership over time, and rollout GPU time compared with the fair share
  (`libra.record.fleet_runs.timeline`).
- `steps`: The timestamps of each pipeline's steps (`libra.record.fleet_runs.metrics.StepTimes`).
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields, is_dataclass
from functools import cache
from math import nan
from pathlib import Path
from typing import Any, Final, get_args

import pyarrow as pa
import pyarrow.parquet as pq
from pydantic import TypeAdapter

from libra.core.errors import UserError
from libra.fleet.controller import FleetStep
from libra.fleet.events import Command, FleetEvent
from libra.fleet.pipeline import GpuSet, gpu_ids, gpu_set
from libra.migrations.config import config_version
from libra.record.directory import RecordDraft, read_json
from libra.record.fleet_runs.metrics import FleetMetrics, FleetRun, fleet_metrics
from libra.record.fleet_runs.timeline import Slice, Use
from libra.record.manifest import HostInfo, RunInfo, manifest
from libra.record.versions import VERSION_KEY, stored_version

EVENT_TYPES: Final[Mapping[str, type[Any]]] = {cls.__name__: cls for cls in get_args(FleetEvent)}
COMMAND_TYPES: Final[Mapping[str, type[Any]]] = {cls.__name__: cls for cls in get_args(Command)}


def fields_text(value: FleetEvent | Command) -> str:
    """Serialize all fields of an event or command except `pipeline_id` to JSON."""
    own = {name: getattr(value, name) for name in _field_names(type(value)) if name != "pipeline_id"}
    return json.dumps(own, default=_dataclass_to_dict, separators=(",", ":"))


def read_event(kind: str, pipeline_id: str, text: str) -> FleetEvent:
    """Deserialize an event of the class named `kind` from the JSON that `fields_text` wrote."""
    return _read(EVENT_TYPES[kind], pipeline_id, text)


def read_command(kind: str, pipeline_id: str, text: str) -> Command:
    """Deserialize a command of the class named `kind` from the JSON that `fields_text` wrote."""
    return _read(COMMAND_TYPES[kind], pipeline_id, text)


def _read(cls: type[Any], pipeline_id: str, text: str) -> Any:
    given = json.loads(text)
    if "pipeline_id" in _field_names(cls):
        given["pipeline_id"] = pipeline_id
    return _adapter(cls).validate_python(given)


@cache
def gpus_text(gpus: GpuSet) -> str:
    """Format a set of GPUs as ranges, such as `0-3,8`."""
    spans: list[list[int]] = []
    for gpu in gpu_ids(gpus):
        if spans and spans[-1][1] == gpu - 1:
            spans[-1][1] = gpu
        else:
            spans.append([gpu, gpu])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in spans)


def _dataclass_to_dict(value: Any) -> dict[str, Any]:
    assert is_dataclass(value), f"{value!r} has no place in an event"
    return {name: getattr(value, name) for name in _field_names(type(value))}


@cache
def _field_names(cls: type[Any]) -> tuple[str, ...]:
    return tuple(field.name for field in fields(cls))


@cache
def _adapter(cls: type[Any]) -> TypeAdapter[Any]:
    return TypeAdapter(cls)


OLDEST_FLEET_VERSION: Final = 8
FLEET_VERSION: Final = 8
"""The format version of fleet records, independent of that of single runs. Adding events, commands or fields
with defaults does not change it.
"""

KIND: Final = "fleet"
"""The value of `kind` in `manifest.json` that distinguishes a fleet record from a single pipeline's."""

_EVENTS: Final = {"seq": pa.int64(), "t_s": pa.float64(), "type": pa.string(), "pipeline_id": pa.string(),
                  "fields": pa.string(), "refused": pa.string(), "look_again_s": pa.float64()}  # fmt: skip
_COMMANDS: Final = {"seq": pa.int64(), "t_s": pa.float64(), "type": pa.string(), "pipeline_id": pa.string(),
                    "fields": pa.string()}  # fmt: skip


class FleetSteps:
    """Buffers the fleet controller's events and commands, and writes the record when the run ends."""

    def __init__(self) -> None:
        self._events: list[tuple[Any, ...]] = []
        self._commands: list[tuple[Any, ...]] = []

    def append(self, step: FleetStep) -> None:
        """Buffer one controller step's event and commands. Steps must be appended in order."""
        event = step.event
        name = getattr(event, "pipeline_id", "")
        row = (step.seq, step.now_s, type(event).__name__, name, fields_text(event))
        self._events.append((*row, step.refused, step.look_again_s))
        for command in step.commands:
            kind = type(command).__name__
            self._commands.append((step.seq, step.now_s, kind, command.pipeline_id, fields_text(command)))

    def store(
        self,
        directory: Path,
        run: FleetRun,
        info: RunInfo,
        host_info: HostInfo,
        files: Mapping[str, bytes] | None = None,
        *,
        overwrite: bool = False,
    ) -> None:
        """Write the run's tables, manifest and summary to `directory`.

        Args:
            files: Extra files to store beside the tables, by name.

        Raises:
            UserError: If the directory cannot be created, or exists and `overwrite` is false.
        """
        tables = {
            "events": _table_from_rows(self._events, _EVENTS),
            "commands": _table_from_rows(self._commands, _COMMANDS),
            **_derived_tables(run),
        }
        draft = RecordDraft(directory, overwrite=overwrite)
        try:
            for name, table in tables.items():
                pq.write_table(table, draft.folder / f"{name}.parquet", compression="snappy")
            for name, content in (files or {}).items():
                (draft.folder / name).write_bytes(content)
            counts = {name: table.num_rows for name, table in tables.items()}
            hashes = draft.hashes(f"{name}.parquet" for name in tables)
            written = manifest(info, level="full", horizon_s=run.end_s, counts=counts, files=hashes)
            summary = _without_nan(asdict(fleet_metrics(run)))
            draft.commit({"kind": KIND, **written, VERSION_KEY: FLEET_VERSION}, host_info, summary)
        finally:
            draft.discard()


def read_manifest(directory: Path) -> dict[str, Any]:
    """Read the manifest of a fleet record, raising `UserError` if this version cannot read the record."""
    path = directory / "manifest.json"
    manifest = read_json(path)
    stored_version(manifest, path, oldest=OLDEST_FLEET_VERSION, newest=FLEET_VERSION)
    config_version(manifest, path)
    return manifest


def read_metrics(directory: Path) -> FleetMetrics:
    """Read the summary metrics of a fleet record, raising `UserError` if they are unreadable."""
    path = directory / "summary.json"
    try:
        return _adapter(FleetMetrics).validate_python(_with_nan(read_json(path)))
    except ValueError as error:
        raise UserError(f"{path}: damaged ({str(error).splitlines()[0]}); run it again") from error


def read_slices(directory: Path) -> list[Slice]:
    """Read the GPU ownership intervals of a fleet record, raising `UserError` if they are unreadable."""
    path = directory / "slices.parquet"
    try:
        return [
            Slice(**row | {"use": Use(row["use"]), "gpus": _parse_gpus(row["gpus"])})
            for row in pq.read_table(path).to_pylist()
        ]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise UserError(f"{path}: damaged ({str(error).splitlines()[0]}); run it again") from error


def _parse_gpus(text: str) -> GpuSet:
    spans = [part.split("-") for part in text.split(",")]
    return gpu_set(gpu for span in spans for gpu in range(int(span[0]), int(span[-1]) + 1))


def _with_nan(value: Any) -> Any:
    match value:
        case dict():
            return {key: _with_nan(item) for key, item in value.items()}
        case list():
            return [_with_nan(item) for item in value]
        case _:
            return nan if value is None else value


def _without_nan(value: Any) -> Any:
    """Replace unknown (NaN) values with None, at any depth of dicts and tuples."""
    match value:
        case dict():
            return {key: _without_nan(item) for key, item in value.items()}
        case tuple():
            return [_without_nan(item) for item in value]
        case float() if value != value:
            return None
        case _:
            return value


def _derived_tables(run: FleetRun) -> dict[str, Any]:
    slices = [
        (one.pipeline_id, one.holder, one.use.value, gpus_text(one.gpus), one.begin_s, one.end_s)
        for one in run.timeline.slices
    ]
    steps = [
        {"pipeline_id": name, **asdict(step)}
        for name, pipeline in run.pipelines.items()
        for step in pipeline.steps.values()
    ]
    names = ("pipeline_id", "holder", "use", "gpus", "begin_s", "end_s")
    return {
        "slices": _table_from_rows(
            slices, {name: pa.float64() if name.endswith("_s") else pa.string() for name in names}
        ),
        "steps": pa.Table.from_pylist(steps),
        "shares": pa.Table.from_pylist([asdict(share) for share in run.shares]),
    }


def _table_from_rows(rows: Sequence[tuple[Any, ...]], types: Mapping[str, Any]) -> Any:
    columns = zip(*rows, strict=True) if rows else [[] for _ in types]
    arrays = [pa.array(column, type=kind) for column, kind in zip(columns, types.values(), strict=True)]
    return pa.Table.from_arrays(arrays, names=list(types))
