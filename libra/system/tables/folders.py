"""Finds the files of a data set, and tells those to train on from the held-out ones by their names."""

import glob
import os
import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from libra.core.errors import Key, MissingFile, UserError
from libra.system.tables import streams

_HELD_OUT: Final = (
    *("validation", "valid", "val", "valset", "validate", "dev", "devset"),
    *("eval", "evals", "evalset", "evaluation"),
    *("holdout", "heldout", "test", "testset", "testing"),
)
"""The names of held-out splits, in order of preference for evaluation during training."""
_DATA_PATH: Final = Key("workload.environment.data_path")
_MAX_NAMES_SHOWN: Final = 6

_METADATA: Final = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")


def data_files(path: Path) -> list[Path]:
    """Resolve a file, folder or `*` pattern to a sorted list of data files, or raise `UserError`."""
    if path.is_dir():
        found = _tables_among(path.iterdir())
        if not found:
            raise UserError(f"{path}: this folder has no {streams.CONTAINERS} file; check the path")
        return found
    if "*" in path.name and not path.exists() and path.parent.is_dir():
        found = _tables_among(file for file in path.parent.iterdir() if fnmatchcase(file.name, path.name))
        if found:
            return found
    if not path.is_file():
        raise MissingFile(f"no such file; name a data set in {streams.CONTAINERS}", place=path)
    return [path]


def _tables_among(entries: Iterable[Path]) -> list[Path]:
    """Return the data files among `entries`, sorted, including those in unsupported table formats."""
    return sorted(file for file in entries if streams.is_table(file) and file.name not in _METADATA)


def _held_out_split(file: Path) -> str:
    """Return the held-out split in a file's name, such as "test", or "" if there is none.

    If the name mentions several splits, the last one counts.
    """
    name = re.sub("(?<=[a-z])(?=[A-Z])", " ", file.stem).lower()
    words = re.findall("[a-z]+", re.sub(r"(h[eo]ld)[\W_]out", r"\1out", name))
    splits = [word for word in words if word in (*_HELD_OUT, "train", "training")]
    return splits[-1] if splits and splits[-1] in _HELD_OUT else ""


def training_files(path: Path) -> list[Path]:
    """Return the data files at `path` to train on, skipping test and validation files if there are others."""
    files = data_files(path)
    return [file for file in files if not _held_out_split(file)] or files


def held_out_path(path: Path) -> Path | None:
    """Return the file or glob pattern of a folder's held-out split, or None if there is none.

    Raises:
        UserError: If no single pattern matches exactly the split's files.
    """
    files = data_files(path) if path.is_dir() else []
    for split in _HELD_OUT:
        shards = [file for file in files if _held_out_split(file) == split]
        if len(shards) == 1:
            return shards[0]
        if shards:
            prefix = _common_prefix([file.name for file in shards])
            suffix = _common_prefix([file.name[len(prefix) :][::-1] for file in shards])[::-1]
            pattern = path / f"{glob.escape(prefix)}*{glob.escape(suffix)}"
            if data_files(pattern) != shards:
                raise UserError(
                    f"{path}: has unrelated {split} files ({_file_names(shards)})",
                    fix=("name one in ", Key("executor.evaluation.data_path")),
                )
            return pattern
    return None


def _common_prefix(names: list[str]) -> str:
    return os.path.commonprefix(names)  # noqa: RUF071 - characters are meant, not path components


def split_notes(path: Path) -> list[str]:
    """Return a log line that lists the training files.

    Raises:
        UserError: If `path` is a folder or pattern with only held-out files, or has data files in a subfolder.
    """
    used = training_files(path)
    if _held_out_split(used[0]) and (path.is_dir() or not _held_out_split(path)):
        raise UserError(
            f"has only held-out files ({_file_names(used)})",
            place=path,
            fix=("add a training file, or name the file to train on in ", _DATA_PATH),
        )
    for folder in sorted(path.glob("[!._]*/")):
        is_model = (folder / "config.json").exists()
        if not (is_model or _held_out_split(folder)) and (below := _tables_among(folder.glob("*"))):
            raise UserError(
                f"has tables in a subfolder, which is not read ({folder.name}/{below[0].name})",
                place=path,
                fix=(f"move them up, or leave them out by {path / '*'} in ", _DATA_PATH),
            )
    skipped = [file for file in data_files(path) if file not in used]
    notes = [f"training on {path}" + ("" if used == [path] else f" ({_file_names(used)})")]
    if skipped:
        notes[0] += f"; held out: {_file_names(skipped)}"
    return notes


def _file_names(files: Sequence[Path]) -> str:
    more = len(files) - _MAX_NAMES_SHOWN
    return ", ".join(file.name for file in files[:_MAX_NAMES_SHOWN]) + (
        f" and {more} more" if more > 0 else ""
    )
