"""Lets a queued job read its settings and the user's code as they were when it was submitted.

`submit` copies these files into one folder, each below its absolute path. They keep their names in the job, so
relative paths, `__file__` and the stored configuration mean what they mean in a local run. Standard library only,
because the processes of rewards and agents run it by path.
"""

import os
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Final

VARIABLE: Final = "LIBRA_SUBMITTED_FILES"
"""Names the folder of copies to every process of the job."""
settings_read: Final[set[Path]] = set()
"""The files of settings that this process has asked for."""


def copy_of(path: Path, folder: Path) -> Path:
    """Return the place of a file's copy."""
    return folder.joinpath(*path.parent.resolve().parts[1:], path.name)


def as_submitted(path: Path) -> Path:
    """Return the file to read for `path`: its copy, if this is a submitted job that has one."""
    folder = os.environ.get(VARIABLE)  # noqa: TID251 - it says where files are, and is no setting
    if folder and path.name in _names_in(folder) and (copy := copy_of(path, Path(folder))).is_file():
        return copy
    return path


def settings_file(path: Path) -> Path:
    """Return `as_submitted(path)`, and note the file for `submit`."""
    settings_read.add(path.absolute())
    return as_submitted(path)


def redirect_imports() -> None:
    """In a submitted job, make Python compile the copy of any module that has one."""
    if VARIABLE not in os.environ:  # noqa: TID251
        return
    get_code = SourceFileLoader.get_code

    def get_submitted_code(self: SourceFileLoader, fullname: str) -> CodeType | None:
        copy = as_submitted(Path(self.path))
        if copy == Path(self.path):
            return get_code(self, fullname)
        return compile(copy.read_bytes(), copy, "exec", dont_inherit=True)

    # A finder would miss the files that are loaded by path.
    SourceFileLoader.get_code = get_submitted_code


@cache
def _names_in(folder: str) -> frozenset[str]:
    """Spares the shared file system a look-up for each of the thousands of modules that torch imports."""
    return frozenset(name for _, _, names in os.walk(folder) for name in names)
