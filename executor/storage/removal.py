"""Deletes large folders without blocking the run."""

import shutil
import threading
import uuid
from pathlib import Path
from typing import Final

_SUFFIX: Final = ".deleted"


def remove_in_background(folder: Path) -> threading.Thread:
    """Rename a folder away at once, delete it in a background thread, and return that thread.

    The process does not exit until the deletion ends. If it is killed, a later call deletes the leftovers.
    """
    folder.rename(folder.with_name(f".{uuid.uuid4().hex}{_SUFFIX}"))
    doomed = list(folder.parent.glob(f".*{_SUFFIX}"))

    def remove() -> None:
        for each in doomed:
            shutil.rmtree(each, ignore_errors=True)

    thread = threading.Thread(target=remove, name="removal")
    thread.start()
    return thread
