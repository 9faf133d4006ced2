"""Separation of training files from held-out files by name, such as `validation-00000.parquet`."""

import glob
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from executor.tasks.datasets.files import data_files
from libra.core._error_parts import Key
from libra.core.errors import UserError

_HELD_OUT: Final = ("validation", "valid", "val", "dev", "eval", "evaluation", "test", "testset", "testing")
"""The names of held-out splits, in order of preference for evaluation during training."""
_MAX_NAMES_SHOWN: Final = 6


def held_out_split(file: Path) -> str:
    """Return the held-out split in a file's name, such as "test", or "" if there is none.

    If the name mentions several splits, the last one counts.
    """
    words = re.findall("[a-z]+", file.stem.lower())
    splits = [word for word in words if word in (*_HELD_OUT, "train", "training")]
    return splits[-1] if splits and splits[-1] in _HELD_OUT else ""


def task_files(path: Path) -> list[Path]:
    """Return the files to read tasks from. A folder's held-out files are skipped unless it has no others."""
    files = data_files(path)
    return ([file for file in files if not held_out_split(file)] or files) if path.is_dir() else files


def held_out_path(path: Path) -> Path | None:
    """Return the file or glob pattern of a folder's held-out split, or None if there is none.

    Raises:
        UserError: If no single pattern matches exactly the split's files.
    """
    files = data_files(path) if path.is_dir() else []
    for split in _HELD_OUT:
        shards = [file for file in files if held_out_split(file) == split]
        if len(shards) == 1:
            return shards[0]
        if shards:
            prefix = _common_prefix([file.name for file in shards])
            suffix = _common_prefix([file.name[len(prefix) :][::-1] for file in shards])[::-1]
            pattern = path / f"{glob.escape(prefix)}*{glob.escape(suffix)}"
            if data_files(pattern) != shards:
                raise UserError(
                    f"{path}: has unrelated {split} files ({file_names(shards)})",
                    fix=("name one in ", Key("executor.evaluation.data_path")),
                )
            return pattern
    return None


def _common_prefix(names: list[str]) -> str:
    return os.path.commonprefix(names)  # noqa: RUF071 - characters are meant, not path components


def split_notes(path: Path) -> list[str]:
    """Return log lines that list the training files, with a warning if any is named like a held-out split."""
    used = task_files(path)
    skipped = [file for file in data_files(path) if file not in used]
    notes = [f"training on {path}" + ("" if used == [path] else f" ({file_names(used)})")]
    if skipped:
        notes[0] += f"; held out: {file_names(skipped)}"
    if suspect := [file for file in used if held_out_split(file)]:
        notes.append(f"warning: training on what is named like a held-out split: {file_names(suspect)}")
    return notes


def file_names(files: Sequence[Path]) -> str:
    """Return the first few file names, separated by commas, and a count of the others."""
    more = len(files) - _MAX_NAMES_SHOWN
    return ", ".join(file.name for file in files[:_MAX_NAMES_SHOWN]) + (
        f" and {more} more" if more > 0 else ""
    )
