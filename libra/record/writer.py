# pyarrow has no type stubs, so the checks for unknown types are disabled in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false, reportUnknownParameterType=false
"""Writes a run's record directory incrementally during the run.

Everything is written to a sibling directory and then moved into place, so a record under its final name is complete.
The same events and actions give the same bytes. They are buffered and converted in batches, so most calls of `append`
cost about 0.1 microseconds. Memory holds one batch, the trajectories in flight, and a few numbers per turn and
trajectory for the summary.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq

from libra.core.actions import Step
from libra.core.events import TurnFinished
from libra.record.derived import columns as col
from libra.record.derived.cluster import ReplicaUsage
from libra.record.derived.derive import Deriver
from libra.record.directory import RecordDraft
from libra.record.manifest import HostInfo, RunInfo, manifest
from libra.record.rows import RowBuffer, dictionary_array, with_policies
from libra.record.schema import ACTIONS, DERIVED, EVENTS, Column, derived_schema
from libra.record.summary.metrics import SummaryBuilder
from libra.system.tables.arrow import from_numbers

Level = Literal["full", "summary"]

CHUNK_STEPS: Final = 50_000
"""The controller steps per Parquet row group, enough for columns to compress well."""

DIGEST_STEPS: Final = 2_000
"""The controller steps buffered before processing, few enough to still be in the CPU cache."""


def derived_batch(name: str, columns: col.Columns) -> Any:
    """Convert a derived table's columns to an Arrow batch, with unknown nullable values as null."""
    schema = derived_schema(name)
    arrays = [_array(column, columns[column.name]) for column in DERIVED[name]]
    return pa.RecordBatch.from_arrays(arrays, schema=schema)


def _array(column: Column, values: Any) -> Any:
    if column.python is str:
        return dictionary_array(values.tolist())
    return from_numbers(values, is_null=values < 0 if column.nullable else None)


_ENCODINGS: Final = {pa.int64(): "DELTA_BINARY_PACKED", pa.float64(): "BYTE_STREAM_SPLIT"}


class _Table:
    """A writer for one Parquet file, with encodings chosen for size and speed.

    Only strings are dictionary-encoded, because numbers rarely repeat. Numbers use delta or byte-stream-split
    encoding. On a scripted run's events, a row then took 27 bytes and 0.48 us, versus 34 bytes and 0.58 us
    with plain encoding.
    """

    def __init__(self, path: Path, schema: Any, statistics: list[str]) -> None:
        texts = [field.name for field in schema if pa.types.is_dictionary(field.type)]
        encodings = {field.name: _ENCODINGS[field.type] for field in schema if field.type in _ENCODINGS}
        options: dict[str, Any] = {
            "use_dictionary": texts,
            "column_encoding": encodings,
            "write_statistics": statistics,
        }
        self._writer = pq.ParquetWriter(path, schema, compression="snappy", **options)
        self.num_rows = 0

    def write(self, batch: Any) -> None:
        """Append the batch as one row group."""
        self._writer.write_batch(batch)
        self.num_rows += batch.num_rows

    def close(self) -> None:
        try:
            self._writer.close()
        # pyarrow leaves the file open if the disk is full, and a deleted file keeps its space while open.
        finally:
            if self._writer.file_handle is not None:
                self._writer.file_handle.close()


class RunWriter:
    """A context manager that records a run's events and actions into `directory`.

    Exiting the block without calling `close` deletes everything written.

    Args:
        level: `full` writes all tables. `summary` writes only the JSON files and those from `add_file`.
        training: Whether a trainer consumes trajectories. If not, they are written and released as they
            finish.

    Raises:
        UserError: If the directory exists and `overwrite` is false, or it cannot be created.
    """

    def __init__(
        self,
        directory: Path,
        level: Level = "full",
        *,
        training: bool = True,
        overwrite: bool = False,
        chunk_steps: int = CHUNK_STEPS,
    ) -> None:
        self._level: Level = level
        self._chunk_steps = chunk_steps
        self._steps: list[Step] = []
        self._num_events = self._num_actions = 0
        self._events, self._actions = RowBuffer(EVENTS), RowBuffer(ACTIONS)
        self._policies: list[str | None] = []
        self._turns = col.TurnBuffer()
        self._failed: list[col.Columns] = []
        self._trajectories: list[col.Columns] = []
        self._migrations: list[col.Columns] = []
        self._deriver = Deriver(training, keep_turns=level == "full")
        self._summary = SummaryBuilder()
        self._tables: dict[str, _Table] = {}
        self._added: list[str] = []
        self._source_ids: dict[int, str] = {}
        self._offered: dict[int, int] = {}
        self._consumed = [np.zeros((3, 0), np.int64)]
        self._open = True
        self._draft = RecordDraft(directory, overwrite=overwrite)
        if level == "full":
            self._tables["events"] = _Table(self.folder / "events.parquet", EVENTS, ["seq", "t_s"])
            self._tables["actions"] = _Table(self.folder / "actions.parquet", ACTIONS, ["action_id", "t_s"])
            for name in DERIVED:
                self._tables[name] = _Table(self.folder / f"{name}.parquet", derived_schema(name), [])

    @property
    def folder(self) -> Path:
        """The temporary directory being written. Any file placed here ends up in the final directory."""
        return self._draft.folder

    @property
    def is_empty(self) -> bool:
        """Whether no step has been recorded."""
        return not (self._steps or self._num_events)

    def add_file(self, name: str, content: bytes) -> None:
        """Store an extra file in the record, at any `level`, and list its hash in the manifest."""
        (self.folder / name).write_bytes(content)
        self._added.append(name)

    def add_source_ids(self, source_ids: Iterable[tuple[int, str]]) -> None:
        """Supply (trajectory id, id in the original workload) pairs before those trajectories arrive."""
        if self._level == "full":
            self._source_ids.update(source_ids)

    def add_offered_tokens(self, offered: Iterable[tuple[int, int]]) -> None:
        """Supply (trajectory id, output tokens if run to completion) pairs before those trajectories arrive."""
        if self._deriver.training:
            self._offered.update(offered)

    def append(self, step: Step) -> None:
        """Record a controller step. Steps must be appended in order."""
        steps = self._steps
        steps.append(step)
        if len(steps) >= DIGEST_STEPS:
            self._process_steps()

    def consumed(self) -> npt.NDArray[np.int64]:
        """Return the trajectories that have been trained on so far or, without a trainer, have finished.

        The array has a column per trajectory and three rows: the id, the train step, and the number of turn
        failures, aborts and preemptions.
        """
        self._process_steps()
        return np.concatenate(self._consumed, axis=1)

    def _process_steps(self) -> None:
        """Convert the buffered controller steps to table rows and metrics, then release them."""
        steps, self._steps = self._steps, []
        if not steps:
            return
        events = [step.event for step in steps]
        self._num_events += len(steps)
        self._deriver.feed(steps)
        if failed := col.take_failed_turns(self._deriver):
            self._summary.add_failed_turns(failed)
            if self._level == "full":
                self._failed.append(failed)
        ready_s = np.frombuffer(self._deriver.take_ready_s())
        if self._level == "summary":
            self._num_actions += sum([len(step.actions) for step in steps])
            self._summary.add_finished_turns(col.summary_turns(events), ready_s)
        else:
            seqs = np.array([step.seq for step in steps], np.int64)
            times = np.array([step.now_s for step in steps], np.float64)
            finished = self._events.add((seqs, times), events).get(TurnFinished)
            if finished is not None:
                self._turns.add(finished, ready_s)
                self._summary.add_finished_turns(finished, ready_s)
            self._buffer_actions(steps)
        self._take_rows()
        if self._events.num_rows >= self._chunk_steps:
            self._write_chunk()

    def _buffer_actions(self, steps: list[Step]) -> None:
        busy = [step for step in steps if step.actions]
        sizes = np.array([len(step.actions) for step in busy], np.int64)
        actions = [action for step in busy for action in step.actions]
        first = np.repeat(np.array([step.first_action_id for step in busy], np.int64), sizes)
        # Each action's index within its step.
        offset = np.arange(len(actions), dtype=np.int64) - np.repeat(np.cumsum(sizes) - sizes, sizes)
        causes = np.repeat(np.array([step.seq for step in busy], np.int64), sizes)
        times = np.repeat(np.array([step.now_s for step in busy], np.float64), sizes)
        self._actions.add((first + offset, causes, times), actions)
        self._policies += [name for step in busy for name in step.policies or [None] * len(step.actions)]
        self._num_actions += len(actions)

    def _take_rows(self) -> None:
        """Add completed trajectory and migration rows to the summary, and buffer them if tables are written."""
        full = self._level == "full"
        trajectories = col.take_trajectories(self._deriver)
        if trajectories:
            ids = trajectories["trajectory_id"].tolist()
            trajectories["offered_tokens"] = np.array([self._offered.pop(each, -1) for each in ids], np.int64)
            self._summary.add_trajectories(trajectories)
            self._consumed.append(col.consumed(trajectories))
            if full:
                names = [self._source_ids.pop(each, None) for each in ids]
                self._trajectories.append(trajectories | {"source_id": np.array(names, dtype=object)})
        migrations = col.take_migrations(self._deriver)
        if migrations:
            self._summary.add_migrations(migrations)
            if full:
                self._migrations.append(migrations)

    def _write_chunk(self) -> None:
        """Write all buffered rows as Parquet row groups."""
        if self._events.num_rows:
            self._tables["events"].write(self._events.take())
        if self._actions.num_rows:
            self._tables["actions"].write(with_policies(self._actions.take(), self._policies))
            self._policies = []
        turns = col.joined([self._turns.take(self._deriver), *self._failed])
        trajectories, migrations = col.joined(self._trajectories), col.joined(self._migrations)
        self._failed, self._trajectories, self._migrations = [], [], []
        tables = {"turns": turns, "trajectories": trajectories, "migrations": migrations}
        for name, columns in tables.items():
            if columns:
                self._tables[name].write(derived_batch(name, columns))

    def close(
        self,
        info: RunInfo,
        host_info: HostInfo | None = None,
        usage: Mapping[int, ReplicaUsage] | None = None,
        bounds: Mapping[str, float] | None = None,
        amend: Callable[[dict[str, float]], dict[str, float]] | None = None,
    ) -> dict[str, float]:
        """Write the remaining data, give the directory its final name and return the summary metrics.

        Args:
            usage: The time breakdown reported by each engine, by replica id.
            bounds: Extra metrics that the events cannot supply, such as lower bounds on the makespan
                (`libra.record.summary.definitions.BOUNDS`).
            amend: Turns the run's own metrics into those to store, such as estimates for a longer job.
        """
        self._process_steps()
        replicas = col.replica_columns(self._deriver.end(usage or {}))
        self._take_rows()
        train_steps = col.train_step_columns(self._deriver.steps.values())
        last = {"train_steps": train_steps, "replicas": replicas, **col.cluster_columns(self._deriver)}
        self._summary.add_whole(last)
        if self._level == "full":
            self._write_chunk()
            for name, columns in last.items():
                self._tables[name].write(derived_batch(name, columns))
        metrics = self._summary.result(self._deriver.now_s, bounds)
        metrics = amend(metrics) if amend else metrics
        counts = {"events": self._num_events, "actions": self._num_actions}
        for table in self._tables.values():
            table.close()
        counts |= {name: table.num_rows for name, table in self._tables.items()}
        names = [*(f"{name}.parquet" for name in self._tables), *self._added]
        files = self._draft.hashes(names)
        horizon_s = self._deriver.now_s
        written = manifest(info, level=self._level, horizon_s=horizon_s, counts=counts, files=files)
        self._draft.commit(written, host_info or HostInfo(), metrics)
        self._open = False
        return metrics

    def abort(self) -> None:
        """Delete the partially written record. Does nothing after `close`."""
        if self._open:
            self._open = False
            self._steps = []
            for table in self._tables.values():
                with suppress(OSError):
                    table.close()
            self._draft.discard()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.abort()
