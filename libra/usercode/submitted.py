"""Lets a queued job read its config files and user code as they were at submission.

`submit` copies the files into one folder, mirroring their absolute paths. The job still uses the original
paths, so relative paths, `__file__` and the stored config work as in a local run. This module uses only the
standard library, because reward and agent processes run it by path.
"""

import os
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Final

VARIABLE: Final = "LIBRA_SUBMITTED_FILES"
"""The environment variable that points a job's processes to the files copied at submission."""
settings_read: Final[set[Path]] = set()
"""The config files that this process has requested, which `submit` copies."""


def copy_of(path: Path, folder: Path) -> Path:
    """Return the path of a file's copy under `folder`, which mirrors its absolute path."""
    return folder.joinpath(*path.parent.resolve().parts[1:], path.name)


def as_submitted(path: Path) -> Path:
    """Return the copy of `path` made at job submission, or `path` itself if there is none."""
    folder = os.environ.get(VARIABLE)  # noqa: TID251 - it says where files are, and is no setting
    if folder and path.name in _names_in(folder) and (copy := copy_of(path, Path(folder))).is_file():
        return copy
    return path


def settings_file(path: Path) -> Path:
    """Return the path from which to read a config file: its submission-time copy in a job, else `path`.

    The file is also recorded, so that a later job submission copies it.
    """
    settings_read.add(path.absolute())
    return as_submitted(path)


def redirect_imports() -> None:
    """In a submitted job, make imports use the source copies made at submission, if any."""
    if VARIABLE not in os.environ:  # noqa: TID251
        return
    get_code = SourceFileLoader.get_code

    def get_submitted_code(self: SourceFileLoader, fullname: str) -> CodeType | None:
        copy = as_submitted(Path(self.path))
        if copy == Path(self.path):
            return get_code(self, fullname)
        return compile(copy.read_bytes(), copy, "exec", dont_inherit=True)

    # Patch the loader, because an import finder would miss files that are loaded by path.
    SourceFileLoader.get_code = get_submitted_code


@cache
def _names_in(folder: str) -> frozenset[str]:
    """Return the names of all files under `folder`, cached.

    This saves a shared file system lookup for each of the thousands of modules that torch imports.
    """
    return frozenset(name for _, _, names in os.walk(folder) for name in names)
