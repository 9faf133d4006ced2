"""Chooses the folder of a report that is asked for in Python."""

from pathlib import Path
from typing import Final
from urllib.parse import quote

from libra.record.results._arguments import folder_of, refuse

temporary_folders: Final[set[Path]] = set()
"""The folders that go when their results do, which would take a report with them."""


def report_folder(out: str | Path | None, own: Path | None, name: str) -> Path:
    """Return `out`, or else the result's own folder if it has a lasting one, or else `runs/NAME-report`."""
    if out is not None:
        if (folder := folder_of("out", out)).suffix in (".html", ".pdf", ".png", ".svg"):
            refuse("out", out, "give a folder, which gets report.html and its figures")
        return folder
    if own is not None and temporary_folders.isdisjoint(own.parents):
        return own
    return Path("runs") / f"{quote(name, safe='')}-report"
