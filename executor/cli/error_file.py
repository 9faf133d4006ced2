"""Reporting of a command's error, either printed or pickled for the Python call that launched it."""

import pickle
import sys
from contextlib import suppress
from pathlib import Path

from libra.core.errors import RunFinished, UserError
from libra.system import atomic


def report(error: UserError, file: Path | None) -> None:
    """Pickle the error to `file`, or print it to stderr if `file` is None or unwritable."""
    if file is not None:
        with suppress(OSError):
            # Other subclasses may be user-defined, and the caller might be unable to import them.
            atomic.write_file(
                file, pickle.dumps(error if isinstance(error, RunFinished) else UserError(error))
            )
            return
    print(f"error: {error}", file=sys.stderr, flush=True)


def handed_over(file: Path) -> UserError | None:
    """Return the error that a command pickled to `file`, or None if the file is missing or incomplete."""
    try:
        return pickle.loads(file.read_bytes())
    except (OSError, EOFError, pickle.UnpicklingError):
        return None
