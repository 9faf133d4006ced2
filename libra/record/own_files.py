"""Identifies the files that Libra wrote in a directory, so that overwriting a run deletes no others."""

import json
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from libra.migrations.record import unindexed_report, unmodified_files
from libra.record.manifest import file_sha256
from libra.system.outputs import keep_numbered

POLICIES_FILE: Final = "policies.pickle"
"""The file that stores a run's policy classes if they were defined in a notebook or script."""

REPORT_INDEX: Final = ".libra-report.json"
"""The index file that lists a report's files, and the hashes that they have unless they were edited."""

HINTS_FILE: Final = ".libra-hints.json"
"""A cache of what other settings and layouts would gain for a run."""

_SIDECAR_FILES: Final = (POLICIES_FILE, HINTS_FILE, "host.json", "summary.json")
_HISTORY_FORMAT: Final = b'"libra evidence '
"""The marker near the start of every trajectory history file."""


def record_files(directory: Path) -> list[Path]:
    """Return the files of the record in `directory` and of its report, with the manifest last."""
    manifest: Any = json.loads((directory / "manifest.json").read_bytes())
    names = [Path(name).name for name in manifest.get("files", ())]
    names += [*_SIDECAR_FILES, *(["timeline.png", "report.html"] if "kind" in manifest else [])]
    history = [path for path in (directory / "evidence").rglob("*.json*") if _is_history(path)]
    files = [*(directory / name for name in names), *history, *report_files(directory)]
    return [path for path in dict.fromkeys([*files, directory / "manifest.json"]) if path.is_file()]


def report_files(directory: Path) -> list[Path]:
    """Return the files of the HTML report in `directory`, as listed in its index file."""
    try:
        names = [*map(str, json.loads((directory / REPORT_INDEX).read_bytes())["files"]), REPORT_INDEX]
    except (OSError, ValueError, KeyError, TypeError):
        names = unindexed_report(directory)
    inside = [Path(name) for name in names if not Path(name).is_absolute() and ".." not in Path(name).parts]
    return [directory / path for path in inside if (directory / path).is_file()]


def report_hashes(directory: Path) -> set[str]:
    """Return the SHA-256 of each file of the report in `directory`, as it was written."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return set(json.loads((directory / REPORT_INDEX).read_bytes())["sha256"])
    return set(map(file_sha256, unmodified_files(report_files(directory), directory / REPORT_INDEX)))


def keep_edited_reports(files: Iterable[Path]) -> None:
    """Keep the edited files of each report whose index is among `files`, under a number."""
    for index in [path for path in files if path.name == REPORT_INDEX]:
        hashes = report_hashes(index.parent)
        for path in report_files(index.parent):
            if path != index and file_sha256(path) not in hashes:
                keep_numbered(path)


def _is_history(path: Path) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return _HISTORY_FORMAT in file.read(100)
    return False


def remove(files: Iterable[Path], root: Path) -> None:
    """Delete the files, and any directories below `root` that become empty as a result.

    A report's edited files are kept under a number.
    """
    keep_edited_reports(files := list(files))
    folders: set[Path] = set()
    for path in files:
        path.unlink(missing_ok=True)
        folders.update(root / parent for parent in path.relative_to(root).parents[:-1])
    for folder in sorted(folders, reverse=True):
        with suppress(OSError):
            folder.rmdir()


def move(files: Sequence[Path], source: Path, target: Path) -> None:
    """Move files below `source` to the same places below `target`, and remove the emptied directories."""
    for path in files:
        moved = target / path.relative_to(source)
        moved.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(path, moved)
    remove(files, source)
