"""The temporary folders of results that were given no `out`."""

import shutil
import tempfile
import weakref
from collections.abc import Sequence
from pathlib import Path

from libra.results.snapshots import temporary_folders


def output_folder(out: str | Path | None) -> tuple[Path, Path | None]:
    """Return the output folder and the folder to delete later.

    If `out` is given, the result is `(out, None)`. Otherwise both are the same new temporary folder.
    """
    if out is not None:
        return Path(out), None
    temporary = Path(tempfile.mkdtemp(prefix="libra-"))
    temporary_folders.add(temporary)
    return temporary, temporary


def discard(temporary: Path | None) -> None:
    if temporary is not None:
        shutil.rmtree(temporary, ignore_errors=True)
        temporary_folders.discard(temporary)


def delete_when_unreferenced(temporary: Path | None, holders: Sequence[object]) -> None:
    """Delete the temporary folder once all `holders` are garbage-collected, or at process exit."""
    if temporary is None:
        return
    alive = set(range(len(holders)))

    def release(number: int) -> None:
        alive.discard(number)
        if not alive:
            discard(temporary)

    for number, holder in enumerate(holders):
        weakref.finalize(holder, release, number)
