"""The on-disk layout of a run record, shared by single-pipeline and multi-pipeline runs.

A full record contains Parquet tables, `summary.json`, `host.json`, and `manifest.json` with the hash of every table.
It is written under a temporary name and moved into place when complete.
"""

import json
import shutil
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

from libra.core.errors import FRESH, UserError
from libra.migrations.record import unindexed_report, unmodified_files
from libra.record.manifest import HostInfo, config_sha256, file_sha256, host, write_json
from libra.system import atomic
from libra.system.outputs import keep_numbered

EDITED = "was changed after the run"

POLICIES_FILE: Final = "policies.pickle"
"""The file that stores a run's policy classes if they were defined in a notebook or script."""

REPORT_INDEX: Final = ".libra-report.json"
"""The index file that lists a report's files, and the hashes that they have unless they were edited."""

HINTS_FILE: Final = ".libra-hints.json"
"""A cache of what other settings and layouts would gain for a run."""

_SIDECAR_FILES: Final = (POLICIES_FILE, "policies.py.txt", HINTS_FILE, "host.json", "summary.json")
_HISTORY_FORMAT: Final = b'"libra evidence '
"""The marker near the start of every trajectory history file."""


class RecordDraft:
    """A run record that is staged in the temporary directory `folder` until it is committed.

    Raises:
        UserError: If `directory` exists and `overwrite` is false, or it cannot be created.
    """

    def __init__(self, directory: Path, *, overwrite: bool = False) -> None:
        if directory.exists() and not overwrite:
            is_record = (directory / "manifest.json").exists()
            fix = ("give another directory, or ", FRESH) if is_record else "give another directory"
            raise UserError("exists already", place=directory, fix=fix)
        self._directory = directory
        self._overwrite = overwrite
        try:
            self.folder = atomic.begin_folder(directory)
        except OSError as error:
            raise UserError(
                f"{directory}: cannot be made ({error.strerror}); give a writable place"
            ) from error

    def hashes(self, names: Iterable[str]) -> dict[str, str]:
        """Return the SHA-256 of each named file, for the manifest."""
        return {name: file_sha256(self.folder / name) for name in names}

    def commit(self, manifest: Mapping[str, Any], host_info: HostInfo, summary: Mapping[str, Any]) -> None:
        """Write the JSON files and give the directory its final name."""
        write_json(self.folder / "manifest.json", manifest)
        write_json(self.folder / "summary.json", summary)
        of_cell = self._for_reuse(manifest, host_info) if manifest.get("cell") else {}
        write_json(self.folder / "host.json", host(host_info) | of_cell)
        if self._overwrite and self._directory.exists():
            self._replace()
        else:
            atomic.commit_folder(self._directory, overwrite=False)

    def _for_reuse(self, manifest: Mapping[str, Any], info: HostInfo) -> dict[str, Any]:
        """Return the keys of `host.json` by which a sweep decides whether to reuse this record."""
        files = {
            str(path.relative_to(self.folder)): path for path in self.folder.rglob("*") if path.is_file()
        }
        contents = {
            name: (path.stat().st_size, manifest["files"].get(name) or file_sha256(path))
            for name, path in sorted(files.items())
        }
        return {"working_folder": info.working_folder, "untracked": info.untracked, "contents": contents}

    def _replace(self) -> None:
        """Replace the existing record's files with the new ones, keeping unrelated files.

        The manifest is moved last, so that a half-replaced directory is not mistaken for a run.
        """
        directory = self._directory
        if (directory / "manifest.json").is_file():
            remove(reversed(record_files(directory)), directory)
        files = [path for path in self.folder.rglob("*") if path.is_file()]
        for path in sorted(files, key=lambda path: path.name == "manifest.json"):
            target = directory / path.relative_to(self.folder)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, target)
        self.discard()

    def discard(self) -> None:
        """Delete the uncommitted files."""
        shutil.rmtree(self.folder, ignore_errors=True)


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object from a record file, raising `UserError` if it is missing or corrupt."""
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError as error:
        raise UserError(f"{path}: missing; give a run directory that the recorder has finished") from error
    except (OSError, ValueError) as error:
        raise UserError(f"{path}: damaged ({error}); run it again") from error
    if not isinstance(content, dict):
        raise UserError(f"{path}: holds no object; run it again")
    return cast(dict[str, Any], content)


def first_change(directory: Path, manifest: Mapping[str, Any]) -> tuple[str, str] | None:
    """Check a record against its manifest's hashes, and return the first (file name, problem), or None."""
    if config_sha256(manifest["config"]) != manifest["config_sha256"]:
        return "manifest.json", "the configuration was changed after the run"
    for name, digest in manifest["files"].items():
        if not (directory / name).is_file():
            return name, "missing"
        if file_sha256(directory / name) != digest:
            return name, EDITED
    return None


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
    """Return the SHA-256 hashes that the files of the HTML report in `directory` had when Libra wrote them."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return set(json.loads((directory / REPORT_INDEX).read_bytes())["sha256"])
    return set(map(file_sha256, unmodified_files(report_files(directory), directory / REPORT_INDEX)))


def keep_edited_reports(files: Iterable[Path]) -> None:
    """Preserve user-edited HTML report files by renaming them with a number, for each report index in `files`."""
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

    HTML report files that the user has edited are renamed with a number instead.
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
