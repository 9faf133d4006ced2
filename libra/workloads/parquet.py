# pyarrow has no type stubs, so the type checker cannot infer the types of its results.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Parquet storage for workloads, shared by the simulator and the real executor.

Only columns that do not depend on scheduling are stored. `RunSource` reads back exactly what `write_chunks`
wrote: the same values (including NaN), tool names and batches of trajectories (one row group per `Chunk`).

Columns are named after the fields of `Chunk` and read by name, so extra columns are allowed. The files
contain no timestamps, so equal workloads give identical bytes.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from libra.core.errors import UserError
from libra.core.ids import Supply
from libra.workloads.job_load import EpisodeSlots
from libra.workloads.shaping.limits import check_limits
from libra.workloads.table import AGENT_COLUMNS, Chunk, Prefix

TRAJECTORY_COLUMNS = (
    "trajectory_id",
    "group_id",
    "prompt_id",
    "sample_index",
    "group_size",
    "arrival_s",
    "start_latency_s",
    "reward",
    "source_id",
    "prefix",
    "first_turn",
)
TURN_COLUMNS = (
    "prompt_tokens",
    "output_tokens",
    "prefix_tokens",
    "tool",
    "tool_latency_s",
    "tool_status",
    "payload_tokens",
)
_OPTIONAL = ("forked_tokens", "data_source", *AGENT_COLUMNS)
"""The columns that only some workloads have."""
_FLOATS = {"arrival_s", "start_latency_s", "reward", "tool_latency_s", "overlap_s"}
_METADATA_KEY = b"libra.workload"


@dataclass(frozen=True)
class RunWorkload:
    """A workload that replays the trajectories of an earlier run."""

    kind: Literal["run"] = "run"
    path: str = ""
    """The run's directory, relative to the experiment file."""
    max_new_tokens: int | None = None
    """Maximum output tokens per trajectory, summed over its turns. Longer trajectories are truncated."""
    max_context_tokens: int | None = None
    """Context length at which a trajectory is truncated; null means no limit."""
    num_epochs: int | None = None
    """Number of [passes](workloads.md#seeds-and-epochs) over the trace, each with the same lengths. With null, a
    job that trains draws from it until its last step, and any other job plays it once.
    """
    regroup: bool = True
    """Whether a run with a trainer resizes recorded groups to `n_samples`, by splitting them or filling them
    with drawn trajectories; false lets the batch size vary. Groups that replay arrival times are never resized.
    """
    order: Literal["auto", "file", "sample"] = "auto"
    """The order of groups: `file` keeps the recorded order, and `sample`
    [samples](workloads.md#seeds-and-epochs) them with the run's seed. `auto` samples, unless the seed is 0
    and the run plays the whole record. A run with arrival times always keeps its order.
    """
    slots: EpisodeSlots | None = None
    """The [concurrency limits](waits.md) for tool calls and rewards; null means no limit. A training job must
    set them in `workload.slots`, not under `workload.simulated`.
    """

    def __post_init__(self) -> None:
        """Raise `UserError` if the path is missing or a limit is out of range."""
        check_limits(self)
        if not self.path:
            raise UserError("missing; name the directory of a run", key="workload.path")


def write_chunks(chunks: Iterable[Chunk], directory: Path, *, supply: Supply = Supply.PULL) -> None:
    """Write a workload to `turns.parquet` and `trajectories.parquet`, creating `directory` if needed.

    Each file is written atomically. Only one chunk is kept in memory at a time. Neither file appears until
    both are complete.

    Raises:
        ValueError: If the chunks differ in `tool_names`, which is stored only once.
    """
    directory.mkdir(parents=True, exist_ok=True)
    finals = [directory / "trajectories.parquet", directory / "turns.parquet"]
    drafts = [path.with_suffix(".parquet.tmp") for path in finals]
    writers: list[Any] = []
    tool_names: tuple[str, ...] | None = None
    try:
        for chunk in chunks:
            if tool_names is None:
                tool_names = chunk.tool_names
                further = tuple(name for name in _OPTIONAL if getattr(chunk, name) is not None)
                writers = _open(drafts, tool_names, supply, further)
            elif chunk.tool_names != tool_names:
                raise ValueError("all chunks of a workload must have the same tool_names")
            for writer, rows in zip(writers, (chunk.num_trajectories, chunk.num_turns), strict=True):
                writer.write_table(_table(chunk, writer.schema), row_group_size=max(1, rows))
        writers = writers or _open(drafts, (), supply)
        for writer in writers:
            writer.close()
        for draft, final in zip(drafts, finals, strict=True):
            draft.replace(final)
    finally:
        for writer in writers:
            writer.close()
        for draft in drafts:
            draft.unlink(missing_ok=True)


class RunSource:
    """A workload source that reads back the Parquet files written by `write_chunks`.

    The files may be in `config.path` or in its `workload` subfolder.
    """

    def __init__(self, config: RunWorkload, *, base_dir: Path) -> None:
        root = base_dir / config.path
        inner = root / "workload"
        self._directory = inner if inner.is_dir() else root
        self._trajectories = self._file("trajectories.parquet", TRAJECTORY_COLUMNS)
        self._turns = self._file("turns.parquet", TURN_COLUMNS)
        raw = (self._turns.schema_arrow.metadata or {}).get(_METADATA_KEY)
        if raw is None:
            raise UserError(f"{self._directory}/turns.parquet: holds no workload; name a run of this project")
        facts = json.loads(raw)
        self._tool_names = tuple(facts["tool_names"])
        self.supply = Supply(facts["supply"])
        if self._turns.num_row_groups != self._trajectories.num_row_groups:
            raise UserError(
                f"{self._directory}: turns.parquet and trajectories.parquet are of different runs; "
                "copy both from one"
            )
        self._next = 0

    def next_chunk(self) -> Chunk | None:
        """Return the next stored batch of trajectories, or None at the end."""
        if self._next == self._turns.num_row_groups:
            return None
        fields: dict[str, Any] = {}
        for file, required in ((self._trajectories, TRAJECTORY_COLUMNS), (self._turns, TURN_COLUMNS)):
            names = (*required, *(name for name in _OPTIONAL if name in file.schema_arrow.names))
            table = file.read_row_group(self._next, columns=list(names))
            for name in names:
                fields[name] = _values(name, table.column(name))
        num_turns = len(fields["prompt_tokens"])
        fields["first_turn"] = np.append(fields["first_turn"], num_turns)
        self._next += 1
        return Chunk(**fields, tool_names=self._tool_names)

    def _file(self, name: str, columns: tuple[str, ...]) -> Any:
        path = self._directory / name
        if not path.is_file():
            raise UserError(f"{path}: no such file; name the directory of a finished run")
        try:
            file = pq.ParquetFile(path)
        except pa.ArrowInvalid as error:
            reason = str(error).splitlines()[0]
            raise UserError(f"{path}: not a Parquet file ({reason}); write the run again") from None
        present = set(file.schema_arrow.names)
        for column in columns:
            if column not in present:
                raise UserError(f"{path}, column {column}: missing; the run was not written by this project")
        return file


def _schema(columns: tuple[str, ...], tool_names: tuple[str, ...], supply: Supply) -> Any:
    link = pa.struct([("chain", pa.int64()), ("tokens", pa.int64())])
    types = {"source_id": pa.string(), "data_source": pa.string(), "prefix": pa.list_(link)}
    fields = [(name, types.get(name, pa.float64() if name in _FLOATS else pa.int64())) for name in columns]
    facts = json.dumps({"supply": supply.value, "tool_names": list(tool_names)}, sort_keys=True)
    return pa.schema(fields, metadata={_METADATA_KEY: facts.encode()})


def _open(
    paths: list[Path], tool_names: tuple[str, ...], supply: Supply, further: tuple[str, ...] = ()
) -> list[Any]:
    of_turns = tuple(name for name in further if name in AGENT_COLUMNS)
    tables = (
        (*TRAJECTORY_COLUMNS, *(name for name in further if name not in of_turns)),
        TURN_COLUMNS + of_turns,
    )
    schemas = [_schema(columns, tool_names, supply) for columns in tables]
    return [
        pq.ParquetWriter(path, schema, compression="zstd")
        for path, schema in zip(paths, schemas, strict=True)
    ]


def _table(chunk: Chunk, schema: Any) -> Any:
    arrays: list[Any] = []
    for name in schema.names:
        value: Any = getattr(chunk, name)
        if name == "prefix":
            value = [[{"chain": chain, "tokens": n} for chain, n in prefix] for prefix in chunk.prefix]
        elif name == "first_turn":
            value = chunk.first_turn[:-1]
        arrays.append(pa.array(value, type=schema.field(name).type))
    return pa.Table.from_arrays(arrays, schema=schema)


def _values(name: str, column: Any) -> Any:
    if name in ("source_id", "data_source"):
        return tuple(column.to_pylist())
    if name == "prefix":
        return tuple(_prefix(links) for links in column.to_pylist())
    return column.to_numpy().copy()


def _prefix(links: list[dict[str, int]]) -> Prefix:
    return tuple((link["chain"], link["tokens"]) for link in links)
