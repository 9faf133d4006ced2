"""Finds the records of a training job's attempts (its first start and each resume).

A running or killed attempt's record is built from its event journal. `last_attempt` builds it in a temporary folder,
so that nothing is written to the run's directory, and resuming the run cannot delete files that a reader is using.
"""

import atexit
import json
import platform
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.record.journal import last_train_step, rebuild
from libra.system import attempts
from libra.system.attempts import ATTEMPTS, RUN_FILE
from libra.system.locks import is_in_use

_HEARTBEAT_TIMEOUT_S: Final = 90.0
"""Time without a heartbeat after which a driver on another host counts as killed. NFS caches attributes for 60 s."""

temporary_folders: Final[set[Path]] = set()
"""Temporary folders that are deleted with their result objects or at exit, so reports must not go there."""
_snapshot_cache: Final[dict[tuple[Path, bytes, int | None], Path]] = {}


def attempts_of(directory: Path) -> list[Path]:
    """Return a training job's record directories, one per start or resume, oldest first.

    Return [] if `directory` contains no training job. If the job was killed, the missing record is rebuilt
    from its event journal into a hidden folder. The journal is kept, in case the job is still alive or
    resumes meanwhile.

    Raises:
        UserError: If the job has no record, or the missing one cannot be rebuilt.
    """
    journals = attempts.journals_in(directory / ATTEMPTS)
    if journals and not _has_driver(directory):
        for name, journal in journals.items():
            if not journal.with_name(name).exists():
                _recover(name, journal)
    return attempts.attempts_of(directory)


def _has_driver(directory: Path) -> bool:
    """Return whether the training job's driver process is still running.

    The driver holds a file lock, which many file systems hide from other hosts. Those hosts check the
    driver's heartbeat instead.
    """
    with suppress(OSError):
        if is_in_use(directory / attempts.LOCK_FILE):
            return True
    with suppress(OSError, ValueError, TypeError, KeyError):
        state = json.loads((directory / attempts.STATE_FILE).read_bytes())
        is_elsewhere = state["host"] != platform.node() and state["exit_status"] is None
        silent_s = time.time() - state["heartbeat_at"]  # noqa: TID251 - of a real driver, and no decision
        return is_elsewhere and silent_s < _HEARTBEAT_TIMEOUT_S
    return False


def _recover(name: str, journal: Path) -> None:
    try:
        record = attempts.recovered_record(name, journal)
        if record.is_dir():
            return
        record.parent.mkdir(parents=True, exist_ok=True)
        draft = Path(tempfile.mkdtemp(dir=record.parent))  # Another reader may be rebuilding too.
        try:
            rebuild(journal, draft / name)
            with suppress(OSError):  # The journal was empty, or another reader finished first.
                (draft / name).rename(record)
        finally:
            shutil.rmtree(draft, ignore_errors=True)
    except FileNotFoundError:
        return  # A resumed run has rebuilt the record meanwhile.
    except OSError as error:
        raise UserError(
            f"{journal.parent}: the record of killed attempt {name} cannot be written ({error.strerror}); copy "
            f"{RUN_FILE} and {ATTEMPTS}/ to a writable folder, and give that"
        ) from error


def last_attempt(directory: Path) -> Path:
    """Return the record directory of a training job's latest start or resume.

    A running job's record is readable after its first train step. If `directory` contains no training job,
    return it unchanged.

    Raises:
        UserError: If the job has no readable record.
    """
    journals = attempts.journals_in(directory / ATTEMPTS)
    has_driver = bool(journals) and _has_driver(directory)
    recorded = {path.parent.name: path.parent for path in (directory / ATTEMPTS).glob("[!.]*/manifest.json")}
    names = sorted({*journals, *recorded}, key=lambda name: (len(name), name), reverse=True)
    for name in names:
        if name in recorded:
            return recorded[name]
        try:
            if record := snapshot(name, journals[name], is_running=has_driver and name == names[0]):
                return record
        except FileNotFoundError:
            if journals[name].exists():
                raise
            # The attempt has ended meanwhile, or a resumed run has recovered it.
            return last_attempt(directory)
    if has_driver:  # The journal has no train step yet.
        raise UserError("no step has finished yet", place=directory, fix="try again after the first")
    return (attempts.attempts_of(directory) or [directory])[-1]


def snapshot(name: str, journal: Path, *, is_running: bool) -> Path | None:
    """Build a temporary run record from a training job's event journal, and return its folder.

    The folder lasts until this process exits. A running job's record ends at its last complete train step.
    Return None if there is no such step yet, or if the journal's header is incomplete.

    Raises:
        UserError: If the record cannot be built.
        FileNotFoundError: If the job's final record has just replaced the journal.
    """
    seq, line = last_train_step(journal)
    if is_running and not line:
        return None
    # The step's line contains timestamps, which distinguish this run from a later one in the same folder.
    key = journal.resolve(), line, None if is_running else journal.stat().st_size
    if key not in _snapshot_cache:
        try:
            folder = Path(tempfile.mkdtemp(prefix="libra-record-"))
            atexit.register(shutil.rmtree, folder, ignore_errors=True)
            temporary_folders.add(folder)
            rebuild(journal, folder / name, running_until=seq if is_running else None)
        except FileNotFoundError:
            raise
        except OSError as error:
            raise UserError(
                f"its record cannot be written to {tempfile.gettempdir()} ({error.strerror})",
                place=journal,
                fix="set TMPDIR to a folder with room",
            ) from error
        _snapshot_cache[key] = folder / name
    return _snapshot_cache[key] if _snapshot_cache[key].is_dir() else None
