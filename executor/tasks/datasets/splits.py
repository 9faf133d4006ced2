"""Separation of training files from held-out files by name, such as `validation-00000.parquet`."""

import glob
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from executor.tasks.datasets.files import data_files, tables_among
from libra.core.errors import Key, UserError

_HELD_OUT: Final = (
    *("validation", "valid", "val", "valset", "validate", "dev", "devset"),
    *("eval", "evals", "evalset", "evaluation"),
    *("holdout", "heldout", "test", "testset", "testing"),
)
"""The names of held-out splits, in order of preference for evaluation during training."""
_DATA_PATH: Final = Key("workload.environment.data_path")
_MAX_NAMES_SHOWN: Final = 6


def held_out_split(file: Path) -> str:
    """Return the held-out split in a file's name, such as "test", or "" if there is none.

    If the name mentions several splits, the last one counts.
    """
    name = re.sub("(?<=[a-z])(?=[A-Z])", " ", file.stem).lower()
    words = re.findall("[a-z]+", re.sub(r"(h[eo]ld)[\W_]out", r"\1out", name))
    splits = [word for word in words if word in (*_HELD_OUT, "train", "training")]
    return splits[-1] if splits and splits[-1] in _HELD_OUT else ""


def task_files(path: Path) -> list[Path]:
    """Return the files to read tasks from. Held-out files of a folder or pattern are skipped if it has others."""
    files = data_files(path)
    return [file for file in files if not held_out_split(file)] or files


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
    """Return a log line that lists the training files.

    Raises:
        UserError: If the run would train on held-out files that `path` does not name, or miss a subfolder's tables.
    """
    used = task_files(path)
    if held_out_split(used[0]) and (path.is_dir() or not held_out_split(path)):
        raise UserError(
            f"has only held-out files ({file_names(used)})",
            place=path,
            fix=("add a training file, or name the file to train on in ", _DATA_PATH),
        )
    for folder in sorted(path.glob("[!._]*/")):
        is_model = (folder / "config.json").exists()
        if not (is_model or held_out_split(folder)) and (below := tables_among(folder.glob("*"))):
            raise UserError(
                f"has tables in a subfolder, which is not read ({folder.name}/{below[0].name})",
                place=path,
                fix=(f"move them up, or leave them out by {path / '*'} in ", _DATA_PATH),
            )
    skipped = [file for file in data_files(path) if file not in used]
    notes = [f"training on {path}" + ("" if used == [path] else f" ({file_names(used)})")]
    if skipped:
        notes[0] += f"; held out: {file_names(skipped)}"
    return notes


def file_names(files: Sequence[Path]) -> str:
    """Return the first few file names, separated by commas, and a count of the others."""
    more = len(files) - _MAX_NAMES_SHOWN
    return ", ".join(file.name for file in files[:_MAX_NAMES_SHOWN]) + (
        f" and {more} more" if more > 0 else ""
    )
