"""Deletes large folders without holding up the run."""

import shutil
import threading
import uuid
from pathlib import Path
from typing import Final

_SUFFIX: Final = ".deleted"


def remove_in_background(folder: Path) -> threading.Thread:
    """The name is free at once. The process ends only after the deletion; a later call removes what a kill left."""
    folder.rename(folder.with_name(f".{uuid.uuid4().hex}{_SUFFIX}"))
    doomed = list(folder.parent.glob(f".*{_SUFFIX}"))

    def remove() -> None:
        for each in doomed:
            shutil.rmtree(each, ignore_errors=True)

    thread = threading.Thread(target=remove, name="removal")
    thread.start()
    return thread
