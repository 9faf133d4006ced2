"""A reader's own record of an attempt that has only a journal so far.

It lies in a temporary folder, so reading writes nothing into the run's, and a resume removes nothing from under it.
"""

import atexit
import shutil
import tempfile
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.record._journal import last_train_step, rebuild

temporary_folders: Final[set[Path]] = set()
"""The folders that go when their results do, which would take a report with them."""
_made: Final[dict[tuple[Path, bytes, int | None], Path]] = {}


def snapshot(name: str, journal: Path, *, is_running: bool) -> Path | None:
    """Return the record of a journal, which lasts as long as this process.

    That of a running attempt ends with its last whole step, and is None before the first. Raises UserError, and
    FileNotFoundError if the attempt's own record has just replaced the journal.
    """
    seq, line = last_train_step(journal)
    if is_running and not line:
        return None
    # The step's line has its times, which tell this run from a later one in the same folder.
    key = journal.resolve(), line, None if is_running else journal.stat().st_size
    if key not in _made:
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
        _made[key] = folder / name
    return _made[key] if _made[key].is_dir() else None
