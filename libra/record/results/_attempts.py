"""Finds the records of a training job's attempts, including killed and running attempts."""

import json
import platform
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.record._journal import rebuild
from libra.record.results._snapshots import snapshot
from libra.system import attempts
from libra.system.attempts import ATTEMPTS, RUN_FILE
from libra.system.locks import is_in_use

_HEARTBEAT_TIMEOUT_S: Final = 90.0
"""Time without a heartbeat after which a driver on another host counts as killed. NFS caches attributes for 60 s."""


def attempts_of(directory: Path) -> list[Path]:
    """Return the record directories of a training job's attempts, oldest first.

    A killed attempt's record is rebuilt from its journal into a hidden folder. The journal is kept, so a
    driver that is still alive or resumes meanwhile is not disturbed. Return [] if `directory` is not a
    training job's.

    Raises:
        UserError: If the job has no record.
    """
    journals = attempts.journals_in(directory / ATTEMPTS)
    if journals and not _has_driver(directory):
        for name, journal in journals.items():
            if not journal.with_name(name).exists():
                _recover(name, journal)
    return attempts.attempts_of(directory)


def _has_driver(directory: Path) -> bool:
    """Return whether the job's driver process is still running.

    Many file systems show the lock only on the driver's own host, so other hosts check the heartbeat.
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
    """Return the record of a training job's latest attempt, or `directory` if it is not such a job.

    A running attempt is readable once it has completed a train step.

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
