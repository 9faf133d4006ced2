"""Finds the records of a training job's attempts (its first start and each resume).

Killed and running attempts are included.
"""

import json
import platform
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.record.journal import rebuild
from libra.results.snapshots import snapshot
from libra.system import attempts
from libra.system.attempts import ATTEMPTS, RUN_FILE
from libra.system.locks import is_in_use

_HEARTBEAT_TIMEOUT_S: Final = 90.0
"""Time without a heartbeat after which a driver on another host counts as killed. NFS caches attributes for 60 s."""


def attempts_of(directory: Path) -> list[Path]:
    """Return a training job's record directories, one per start or resume, oldest first.

    Return [] if `directory` contains no training job. If the job was killed, the missing record is rebuilt
    from its event journal into a hidden folder. The journal is kept, in case the job is still alive or
    resumes meanwhile.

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
