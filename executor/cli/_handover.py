"""Reports a command's error: as a line for a person, or as data for the Python call that started the command."""

import pickle
import sys
from contextlib import suppress
from pathlib import Path

from libra.core.errors import RunFinished, UserError


def report(error: UserError, file: Path | None) -> None:
    """Write the error to `file`. Print it if there is no such file, or it cannot be written."""
    if file is not None:
        with suppress(OSError):
            # Another subclass may be the user's own, which the caller could not import.
            file.write_bytes(pickle.dumps(error if isinstance(error, RunFinished) else UserError(error)))
            return
    print(f"error: {error}", file=sys.stderr, flush=True)


def handed_over(file: Path) -> UserError | None:
    """Return the error that `report` wrote, if it wrote a whole one."""
    try:
        return pickle.loads(file.read_bytes())
    except (OSError, EOFError, pickle.UnpicklingError):
        return None
