"""Chooses the output folder for a report requested through the Python API."""

from pathlib import Path
from urllib.parse import quote

from libra.results.arguments import folder_of, refuse
from libra.results.attempts import temporary_folders


def report_folder(out: str | Path | None, own: Path | None, name: str) -> Path:
    """Return the folder to write a report to, which is `out` if given.

    The default is the result's own directory (`own`). If that is None or temporary, it is `runs/NAME-report`.
    """
    if out is not None:
        if (folder := folder_of("out", out)).suffix in (".html", ".pdf", ".png", ".svg"):
            refuse("out", out, "give a folder, which gets report.html and its figures")
        return folder
    if own is not None and temporary_folders.isdisjoint(own.parents):
        return own
    return Path("runs") / f"{quote(name, safe='')}-report"
