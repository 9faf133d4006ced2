"""The on-disk layout of a run record, shared by single-pipeline and multi-pipeline runs.

A record contains Parquet tables, `summary.json`, `host.json`, and `manifest.json` with the hash of every
table. It is written under a temporary name and renamed when complete.
"""

import json
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, cast

from libra.core.error_parts import FRESH
from libra.core.errors import UserError
from libra.record.manifest import HostInfo, config_sha256, file_sha256, host, write_json
from libra.record.own_files import record_files, remove
from libra.system import atomic

EDITED = "was changed after the run"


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
