"""Builds a temporary record of a running or killed training job from its event journal.

The record goes into a temporary folder, so reading never writes to the run's directory, and resuming the run
cannot delete files that a reader is using.
"""

import atexit
import shutil
import tempfile
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.record.journal import last_train_step, rebuild

temporary_folders: Final[set[Path]] = set()
"""Temporary folders that are deleted along with their result objects, so reports must not be written there."""
_snapshot_cache: Final[dict[tuple[Path, bytes, int | None], Path]] = {}


def snapshot(name: str, journal: Path, *, is_running: bool) -> Path | None:
    """Build a temporary run record from a training job's event journal, and return its folder.

    The folder lasts until this process exits. A running job's record ends at its last complete train step.
    Return None if there is no such step yet.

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
