# pyarrow and pandas have no type stubs, so the checks for unknown types are disabled in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false, reportUnknownParameterType=false
"""Reads a run directory, as lazily loaded DataFrames or as exact controller steps for replay.

Records are converted to the current formats as they are read (`libra.migrations`). An unknown schema version,
an incomplete directory or a corrupt file raises a `UserError` that names the file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from math import nan
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

import pyarrow as pa
import pyarrow.parquet as pq

from libra.core.actions import Action, Step
from libra.core.errors import UserError
from libra.core.events import Event
from libra.core.ids import ActionId, EventSeq
from libra.migrations.config import config_version
from libra.migrations.record import OLDEST_VERSION, UnreadableRow, upgrade_batch, with_missing_metrics
from libra.record.directory import EDITED, first_change, read_json
from libra.record.manifest import file_sha256
from libra.record.rows import recorded_class, rows_to_actions, rows_to_events, stored_digests, values_of
from libra.record.schema import ACTIONS, DERIVED, EVENTS, SCHEMA_VERSION, derived_schema
from libra.record.summary.definitions import METRICS
from libra.record.versions import VERSION_KEY, stored_version
from libra.system.secrets import remember_secrets, without_secrets

if TYPE_CHECKING:  # pandas is imported lazily, so that showing only a summary does not load it.
    import pandas as pd


_MAX_OPEN_RETRIES: Final = 2

REQUIRED_KEYS: Final = (
    "level",
    "config",
    "config_sha256",
    "policies",
    "files",
    "counts",
    "exit_reason",
    "horizon_s",
)
"""The manifest keys that the reader requires."""


class Run:
    """The record of a finished run, whose tables are loaded on first access and cached."""

    def __init__(self, directory: Path, manifest: dict[str, Any]) -> None:
        self._directory = directory
        self.manifest = manifest
        self._opened = _file_identity(directory / "manifest.json")
        self._other_places: Callable[[], Iterable[Path]] = tuple

    @property
    def directory(self) -> Path:
        """The run's current directory, which changes if editing a sweep moves the run."""
        if not self._is_in(self._directory):
            self._directory = next(filter(self._is_in, self._other_places()), self._directory)
        return self._directory

    @directory.setter
    def directory(self, directory: Path) -> None:
        self._directory = directory

    def may_move_to(self, places: Callable[[], Iterable[Path]]) -> None:
        """Register a callback that lists where to look for the run if editing its sweep moves it."""
        self._other_places = places

    def _is_in(self, directory: Path) -> bool:
        """Return whether `directory` contains this run, or a run with an identical manifest."""
        file = directory / "manifest.json"
        if self._opened is None or _file_identity(file) == self._opened:
            return True
        try:
            return read_json(file) == self.manifest
        except UserError:
            return False

    def _file(self, name: str) -> Path:
        """Return the path of one of this run's files, raising `UserError` if the run was overwritten."""
        directory = self.directory
        if not self._is_in(directory) and (directory / "manifest.json").exists():
            raise UserError(
                f"{directory}: another run has replaced this one; to keep both, give each its own folder"
            )
        return directory / name

    def _open_with_retry[T](self, name: str, opener: Callable[[Path], T]) -> T:
        """Open one of this run's files, retrying in case the run's directory moves during the call."""
        for _ in range(_MAX_OPEN_RETRIES):
            with suppress(UserError, FileNotFoundError):
                return opener(self._file(name))
        return opener(self._file(name))

    @classmethod
    def open(cls, directory: Path | str) -> Run:
        """Open a run directory, raising `UserError` if it is not a run that this version can read."""
        path = Path(directory)
        if not path.is_dir():
            raise UserError(f"{path}: no such directory; give the directory of a run")
        manifest = read_json(path / "manifest.json")
        if "kind" in manifest:  # Single-pipeline runs do not have this key.
            raise UserError(
                f"{path}: a run of several pipelines ({manifest['kind']}), not of one; its figures are in its "
                "report.html and summary.json"
            )
        stored_version(manifest, path / "manifest.json", oldest=OLDEST_VERSION, newest=SCHEMA_VERSION)
        config_version(manifest, path / "manifest.json")
        if missing := [key for key in REQUIRED_KEYS if key not in manifest]:
            raise UserError(f"{path / 'manifest.json'}: lacks {missing[0]!r}; run it again")
        remember_secrets(manifest["config"])  # Its notes may quote them.
        return cls(path, manifest)

    @cached_property
    def config(self) -> dict[str, Any]:
        """The run's resolved config as stored, but without any secret that it holds.

        To use it again, see `libra.migrations.config.recorded_config`.
        """
        return without_secrets(self.manifest["config"])

    @property
    def policies(self) -> dict[str, str]:
        """The hash of each policy's source code, by role."""
        return {**self.manifest["policies"]}

    @property
    def end_s(self) -> float:
        """The run's end time, in seconds since its start."""
        return float(self.manifest["horizon_s"])

    @property
    def is_full(self) -> bool:
        """Whether the run was recorded with full tables, and not only a summary."""
        return self.manifest.get("level") == "full"

    def verify(self) -> str:
        """Check the config and tables against their recorded hashes.

        Return a one-line description of the first mismatch, or "" if the record is intact.
        """
        change = first_change(self.directory, self.manifest)
        if change is None:
            return ""
        name, how = change
        row = self._changed_row() if how == EDITED else ""
        return row or f"{self.directory / name}: {how}"

    def _changed_row(self) -> str:
        """Describe the first event or action row that is modified, missing or out of order, or return ""."""
        events, actions = self._parquet("events", EVENTS), self._parquet("actions", ACTIONS)
        expected = 0
        for batch in events.iter_batches():
            seqs, digests = (batch.column(name).to_pylist() for name in ("seq", "digest"))
            for seq, old, new in zip(seqs, digests, stored_digests(batch).tolist(), strict=True):
                if seq != expected:
                    return f"seq {expected}: the event is missing or out of its place"
                if old != new:
                    return f"seq {seq}: the event was changed after the run"
                expected += 1
        if expected != self.manifest["counts"]["events"]:
            return f"seq {expected}: the events from here on are missing"
        expected = before = 0
        for batch in actions.iter_batches():
            stored = (batch.column(name).to_pylist() for name in ("action_id", "cause", "digest"))
            for action_id, cause, old, new in zip(*stored, stored_digests(batch).tolist(), strict=True):
                if action_id != expected:
                    return _describe_misplaced_action(actions, expected, before, cause)
                if old != new:
                    return f"seq {cause}: action {action_id} was changed after the run"
                expected += 1
                before = cause
        if expected != self.manifest["counts"]["actions"]:
            return f"action {expected} and those after it are missing"
        return ""

    @cached_property
    def host(self) -> dict[str, Any]:
        """The run's wall-clock times and machine description, from `host.json`."""
        return self._open_with_retry("host.json", read_json)

    @cached_property
    def summary(self) -> dict[str, float]:
        """Every summary metric (`METRICS`): as recorded, or else computed from the tables, or else nan."""
        content = self._open_with_retry("summary.json", read_json)
        stored = {name: nan if value is None else float(value) for name, value in content.items()}
        return with_missing_metrics(stored, METRICS, self._summary_of_tables)

    def _summary_of_tables(self) -> dict[str, float]:
        from libra.record.frames import summary  # Loads pandas.

        # A second reader, so that a sweep does not keep the tables of all its runs in memory.
        return summary(Run(self.directory, self.manifest))

    @cached_property
    def events(self) -> pd.DataFrame:
        """One row per controller event, with a column per field. Integers are nullable."""
        return self._wide("events", EVENTS)

    @cached_property
    def event_times(self) -> pd.DataFrame:
        """The columns `type`, `t_s`, `replica_id`, `started_s` and `finished_s` of `events`, which load faster."""
        return self.columns("events", ("type", "t_s", "replica_id", "started_s", "finished_s"))

    @cached_property
    def actions(self) -> pd.DataFrame:
        """One row per action that a policy issued, with a column per field. Integers are nullable."""
        return self._wide("actions", ACTIONS)

    def columns(self, table: Literal["events", "actions"], names: Sequence[str]) -> pd.DataFrame:
        """Read some columns of `events` or `actions`. Unlike the whole table, they are not kept in memory."""
        return self._wide(table, EVENTS if table == "events" else ACTIONS, names)

    @cached_property
    def turns(self) -> pd.DataFrame:
        """One row per attempt at generating a turn (`libra.record.schema.TURNS`)."""
        return self._derived("turns")

    @cached_property
    def trajectories(self) -> pd.DataFrame:
        """One row per trajectory (`libra.record.schema.TRAJECTORIES`)."""
        return self._derived("trajectories")

    @cached_property
    def train_steps(self) -> pd.DataFrame:
        """One row per optimizer step (`libra.record.schema.TRAIN_STEPS`)."""
        return self._derived("train_steps")

    @cached_property
    def replicas(self) -> pd.DataFrame:
        """One row per replica (`libra.record.schema.REPLICAS`)."""
        return self._derived("replicas")

    @cached_property
    def migrations(self) -> pd.DataFrame:
        """One row per move of a trajectory to another replica (`libra.record.schema.MIGRATIONS`)."""
        return self._derived("migrations")

    @cached_property
    def plans(self) -> pd.DataFrame:
        """One row per planner search for a GPU allocation (`libra.record.schema.PLANS`)."""
        return self._derived("plans")

    @cached_property
    def pools(self) -> pd.DataFrame:
        """One row per change in how many GPUs train, generate or are unused (`libra.record.schema.POOLS`)."""
        return self._derived("pools")

    def event_batches(self) -> Iterator[list[tuple[EventSeq, float, Event]]]:
        """Yield the exact recorded events in order, in bounded batches of (seq, handling time, event)."""
        for batch in self._batches("events", EVENTS):
            yield rows_to_events(batch)

    def steps(self) -> Iterator[Step]:
        """Yield the exact recorded controller steps (an event and its actions) in order, for replay."""
        actions = (
            (*row, policy)
            for batch in self._batches("actions", ACTIONS)
            for row, policy in zip(rows_to_actions(batch), values_of(batch.column("policy")), strict=True)
        )
        pending = next(actions, None)
        next_id = 0
        for batch in self.event_batches():
            for seq, now_s, event in batch:
                taken: list[Action] = []
                policies: list[str] = []
                first = next_id
                while pending is not None and pending[1] == seq:
                    taken.append(pending[3])
                    if pending[4] is not None:
                        policies.append(pending[4])
                    next_id = pending[0] + 1
                    pending = next(actions, None)
                yield Step(seq, now_s, event, ActionId(first), taken, policies)

    def _parquet(self, name: str, schema: Any) -> Any:
        path = self._file(f"{name}.parquet")
        if not self.is_full:
            raise UserError(
                f"{path}: not recorded, the run has only its summary; run it again with record set to full"
            )
        try:
            file = self._open_with_retry(path.name, pq.ParquetFile)
        except FileNotFoundError as error:
            raise UserError(f"{path}: missing; run it again") from error
        except (pa.ArrowInvalid, OSError) as error:
            raise UserError(f"{path}: damaged ({str(error).splitlines()[0]}); run it again") from error
        # A record lacks the columns added since, but then the file still matches its manifest hash. Events and
        # actions need only their leading columns here, because row digests locate any other change.
        needed = schema.names if name in DERIVED else schema.names[: schema.names.index("digest") + 1]
        lacks_columns = not set(needed) <= set(file.schema_arrow.names)
        if lacks_columns and file_sha256(path) != self.manifest["files"].get(path.name):
            raise UserError(f"{path}: columns differ from those that were recorded; run it again")
        return file

    def _batches(self, name: str, schema: Any, columns: Sequence[str] = ()) -> Iterator[Any]:
        """Yield a table's Arrow record batches, upgraded to `schema`, with all columns or only `columns`."""
        file, path = self._parquet(name, schema), self.directory / f"{name}.parquet"
        version = self.manifest[VERSION_KEY]
        wanted = pa.schema(map(schema.field, columns)) if columns else schema
        try:
            # An upgrade may compute a column from any other.
            for batch in file.iter_batches(
                columns=columns if columns and version == SCHEMA_VERSION else None
            ):
                yield upgrade_batch(name, batch, version, wanted, recorded_class)
        except (pa.ArrowInvalid, OSError) as error:
            raise UserError(f"{path}: damaged ({str(error).splitlines()[0]}); run it again") from error
        except UnreadableRow as error:
            raise UnreadableRow(f"{path}: {error}") from None

    def _table(self, name: str, schema: Any, columns: Sequence[str] = ()) -> Any:
        if self.is_full and f"{name}.parquet" not in self.manifest["files"]:
            return schema.empty_table()  # The record predates this table.
        batches = list(self._batches(name, schema, columns))
        return pa.Table.from_batches(batches) if batches else schema.empty_table()

    def _wide(self, name: str, schema: Any, columns: Sequence[str] = ()) -> pd.DataFrame:
        import pandas as pd

        nullable = {pa.int64(): pd.Int64Dtype(), pa.bool_(): pd.BooleanDtype()}
        return self._table(name, schema, columns).to_pandas(types_mapper=nullable.get)

    def _derived(self, name: str) -> pd.DataFrame:
        frame = self._table(name, derived_schema(name)).to_pandas()
        nullable = [c.name for c in DERIVED[name] if c.nullable and c.python is int]
        return frame.astype(dict.fromkeys(nullable, "Int64"))


def _file_identity(path: Path) -> tuple[int, int, int] | None:
    """Return a file fingerprint that survives a directory rename but changes if the file is rewritten."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


def _describe_misplaced_action(actions: Any, action_id: int, before: int, after: int) -> str:
    """Describe a missing or out-of-order action that was expected between events `before` and `after`."""
    rows = actions.read(columns=["action_id", "cause"]).to_pydict()
    if action_id not in rows["action_id"]:
        return f"seq {before} to seq {after}: action {action_id} is missing"
    cause = rows["cause"][rows["action_id"].index(action_id)]
    return f"seq {cause}: action {action_id} is out of its place"
