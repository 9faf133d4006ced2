"""Reporting of a command's status, and of its error, which may be pickled for the Python call that launched it."""

import pickle
import sys
from contextlib import suppress
from pathlib import Path

from libra.core.errors import RunFinished, UserError
from libra.system import atomic


def say(text: str) -> None:
    """Print a status message to stderr."""
    print(text, file=sys.stderr, flush=True)


def report(error: UserError, file: Path | None) -> None:
    """Pickle the error to `file`, or print it to stderr if `file` is None or unwritable."""
    if file is not None:
        with suppress(OSError):
            # Other subclasses may be user-defined, and the caller might be unable to import them.
            atomic.write_file(
                file, pickle.dumps(error if isinstance(error, RunFinished) else UserError(error))
            )
            return
    say(f"error: {error}")


def handed_over(file: Path) -> UserError | None:
    """Return the error that a command pickled to `file`, or None if the file is missing or incomplete."""
    try:
        return pickle.loads(file.read_bytes())
    except (OSError, EOFError, pickle.UnpicklingError):
        return None
