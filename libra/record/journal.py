"""The format of a run's write-ahead event log (journal), and recovery of the run record from it.

It is JSON Lines: a header, then one line per controller step. Steps are read by class and field name, so
classes may move and gain fields with defaults. The last entry may be truncated.
"""

import base64
import contextlib
import dataclasses
import json
from collections.abc import Callable, Generator, Iterator, Mapping
from io import BufferedReader
from pathlib import Path
from typing import Any, Final, cast

import numpy as np

from libra.core.actions import Step
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.ids import NO_ACTION, EndReason
from libra.migrations.config import CONFIG_VERSION_KEY, config_version
from libra.migrations.record import is_pickled, pickled_entries
from libra.record.manifest import RunInfo
from libra.record.rows import recorded_class
from libra.record.schema import ACTION_FIELDS, EVENT_FIELDS
from libra.record.versions import VERSION_KEY, stored_version
from libra.record.writer import RunWriter

_CHUNK_STEPS: Final = 10_000
"""The number of events per Parquet row group. The driver blocks while it writes a row group, and retains the
memory that this took.
"""
JOURNAL_VERSION: Final = 2

_FIELDS: Final = EVENT_FIELDS | ACTION_FIELDS
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), default=np.generic.item)


@dataclasses.dataclass(frozen=True)
class Journal:
    """The contents of a run's write-ahead event log. `steps` reads lazily from the open file."""

    info: RunInfo
    files: Mapping[str, bytes]
    steps: Iterator[Step]


def header_line(info: RunInfo, files: Mapping[str, bytes]) -> bytes:
    """Encode the first line of a run's event journal, with the manifest and the extra files for the record."""
    return _line({VERSION_KEY: JOURNAL_VERSION, "info": dataclasses.asdict(info), "files": _base64(files)})


def step_line(step: Step) -> bytes:
    """Encode one controller step as a JSON line."""
    return _line(
        {
            "seq": step.seq,
            "now_s": step.now_s,
            "event": _to_plain(step.event),
            "first_action_id": step.first_action_id,
            "actions": [_to_plain(action) for action in step.actions],
            "policies": step.policies,
        }
    )


def read_journal(file: BufferedReader) -> Journal | None:
    """Read a run's write-ahead event log in any supported version, or return None if its header is incomplete.

    Raises:
        UserError: If the journal is damaged or too new.
    """
    entries = pickled_entries(file) if is_pickled(file) else _json_entries(file)
    with _as_unreadable(file.name):
        header = next(({**entry} for entry in entries), None)
    if header is None:
        return None
    stored_version(header, file.name, newest=JOURNAL_VERSION)
    with _as_unreadable(file.name):
        stored: Any = {**header["info"]}
    stored[CONFIG_VERSION_KEY] = config_version(stored, file.name)
    with _as_unreadable(file.name):
        info = RunInfo(**stored | {"exit_reason": EndReason(stored["exit_reason"])})
        files = {name: base64.b64decode(text) for name, text in header["files"].items()}
    return Journal(info, files, _steps(entries, file.name))


def _line(entry: Mapping[str, Any]) -> bytes:
    return _ENCODER.encode(entry).encode() + b"\n"


def _base64(files: Mapping[str, bytes]) -> dict[str, str]:
    return {name: base64.b64encode(content).decode() for name, content in files.items()}


def _to_plain(value: object) -> dict[str, Any]:
    cls = type(value)
    return {"type": cls.__name__, **{spec.name: getattr(value, spec.name) for spec in _FIELDS[cls]}}


def _from_plain(plain: Mapping[str, Any]) -> Any:
    cls = recorded_class(plain["type"])
    values: dict[str, Any] = {}
    for spec in _FIELDS[cls]:
        if spec.name in plain:
            value = plain[spec.name]
            if spec.enum is not None:
                value = spec.enum(value)
            values[spec.name] = tuple(cast(list[Any], value)) if isinstance(value, list) else value
    return cls(**values)


def _steps(entries: Iterator[Any], place: str) -> Iterator[Step]:
    with _as_unreadable(place):
        for entry in entries:
            event, actions = _from_plain(entry["event"]), [_from_plain(each) for each in entry["actions"]]
            yield Step(
                entry["seq"],
                entry["now_s"],
                event,
                entry["first_action_id"],
                actions,
                entry.get("policies", ()),
            )


class _Unreadable(UserError):
    """An error for a damaged journal."""


@contextlib.contextmanager
def _as_unreadable(place: str) -> Generator[None]:
    try:
        yield
    except (OSError, MemoryError, _Unreadable):
        raise
    # A damaged value may fail only later, when the record's tables are derived from it.
    except Exception as error:
        reason = str(error).strip().partition("\n")[0][:200]
        raise _Unreadable(
            f"{place}: cannot be read ({reason}); move it away to resume without the record of that attempt"
        ) from error


def _json_entries(file: BufferedReader) -> Iterator[Any]:
    for number, line in enumerate(file, 1):
        try:
            if line.strip():
                yield json.loads(line)
        except ValueError:
            # A kill truncates the last line, and a power failure leaves zeros in unwritten pages.
            if not line.endswith(b"\n") or b"\0" in line:
                return
            raise ValueError(f"line {number} is not JSON") from None


_STEPS_PER_HEARTBEAT: Final = 10_000
_RECOVERED: Final = Finding.note(
    "killed", "the driver was killed: this record was made from its journal, and may lack the last moments"
)
_RUNNING: Final = Finding.note(
    "still_running", "the run is still going: this record ends with its last whole step"
)
_STEP_ENDS: Final = (b'"type":"TrainStepFinished"', b'"type":"WeightsPublished","closes":%d,' % NO_ACTION)
"""The byte patterns that mark a finished train step. The second applies when an external framework trains."""


def last_train_step(path: Path) -> tuple[int, bytes]:
    """Return the sequence number and raw line of the last finished train step in a run's event journal.

    Return (-1, b"") if there is none. Only that line is parsed.
    """
    last = b""
    with path.open("rb") as file:
        for line in file:
            if (
                (_STEP_ENDS[0] in line or _STEP_ENDS[1] in line)
                and line.endswith(b"\n")
                and b"\0" not in line
            ):
                last = line
    with _as_unreadable(str(path)):
        return json.loads(last)["seq"] if last else -1, last


def rebuild(
    path: Path,
    attempt: Path,
    sign_of_life: Callable[[], None] = lambda: None,
    ended: EndReason | None = None,
    running_until: int | None = None,
) -> None:
    """Rebuild a run record in the directory `attempt` from the write-ahead journal at `path`.

    Do nothing if the journal's header is incomplete.

    Args:
        sign_of_life: A heartbeat callback, called periodically.
        ended: How the run ended, or None if it was killed.
        running_until: For a run still in progress, the sequence number of the last step to include.

    Raises:
        UserError: If this version cannot read the journal.
    """
    with path.open("rb") as file:
        if (journal := read_journal(file)) is None:
            return
        with _as_unreadable(str(path)), attempt_writer(attempt, journal.files) as writer:
            for step in journal.steps:
                writer.append(step)
                if step.seq % _STEPS_PER_HEARTBEAT == 0:
                    sign_of_life()
                if step.seq == running_until:
                    break
            info = journal.info
            if running_until is not None:
                info = dataclasses.replace(info, exit_reason=EndReason.RUNNING, notes=(*info.notes, _RUNNING))
            elif ended is None:
                info = dataclasses.replace(info, notes=(*info.notes, _RECOVERED))
            else:
                info = dataclasses.replace(info, exit_reason=ended)
            writer.close(info)


def attempt_writer(attempt: Path, files: Mapping[str, bytes]) -> RunWriter:
    """Open a writer for a run attempt's record, storing `files` beside its tables."""
    writer = RunWriter(attempt, "full", training=True, chunk_steps=_CHUNK_STEPS)
    for name, content in files.items():
        writer.add_file(name, content)
    return writer
