"""Where a setting's value comes from, which decides what it overrides and where its file names are looked for."""

import re
from enum import IntEnum
from pathlib import Path
from typing import Final, Self

OUTSIDE_FILES: Final = ("--set", "$")
"""How the labels of the command line and of environment variables begin."""
_FILE_AND_LINE: Final = re.compile(r"(.*?):\d+(?=:|$)")


class Rank(IntEnum):
    """Of two spellings of one setting, that of the higher rank counts."""

    DEFAULT = 0
    CHOSEN = 1
    FILE = 2
    """Also an experiment that is given as a mapping, or that Libra builds for a study of its own."""
    VARIABLE = 3
    POINT = 4
    """Of a sweep's axis."""
    ASSIGNMENT = 5
    """`--set` and `set=`."""
    ARGUMENT = 6
    """Another argument of a Python call, such as `policy=`."""


class Origin(str):
    """The source of a value. It is also its own label, because released programs take an origin for text.

    folders: where a relative file name is looked for, in order; None stands for the experiment's own folder.
    file: the file that gives the value, if one does.
    """

    rank: Rank
    folders: tuple[Path | None, ...]
    file: Path | None

    def __new__(
        cls,
        label: str,
        rank: Rank = Rank.FILE,
        folders: tuple[Path | None, ...] = (None,),
        file: Path | None = None,
    ) -> Self:
        origin = super().__new__(cls, label)
        origin.rank = rank
        origin.folders = folders
        origin.file = file
        return origin

    @property
    def label(self) -> str:
        """The text that messages, `--show-config` and stored sweeps have."""
        return str(self)

    def derived(self, label: str, rank: Rank | None = None) -> "Origin":
        """Return the origin of a value that is made from this one's, and so names the same files."""
        return Origin(label, self.rank if rank is None else rank, self.folders, self.file)

    def __eq__(self, other: object) -> bool:
        is_alike = not isinstance(other, Origin) or (self.rank, self.folders) == (other.rank, other.folders)
        return is_alike and super().__eq__(other) is True

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__


DEFAULT: Final = Origin("default", Rank.DEFAULT)


def in_file(file: Path, line: int) -> Origin:
    """Return the origin of a line of a file, counted from 1."""
    return Origin(f"{file}:{line}", Rank.FILE, (file.parent,), file)


def variable(name: str) -> Origin:
    """Return the origin of an environment variable."""
    return Origin(f"${name}", Rank.VARIABLE, (Path(),))


def assignment(label: str) -> Origin:
    """Return the origin of a `--set` or of `set=`, whose files are in the current folder or beside the experiment."""
    return Origin(label, Rank.ASSIGNMENT, (Path(), None))


SET: Final = assignment("set=")


def argument(label: str) -> Origin:
    """Return the origin of a Python call's argument other than `set=`."""
    return Origin(label, Rank.ARGUMENT)


def typed(origin: str) -> Origin:
    """Return a typed origin as it is. Plain text, which released programs give, keeps the meaning that it had."""
    if isinstance(origin, Origin):
        return origin
    if origin.startswith(OUTSIDE_FILES):
        return variable(origin[1:]) if origin[0] == "$" else assignment(origin)
    if at := _FILE_AND_LINE.match(origin):
        return Origin(origin, Rank.FILE, (Path(at[1]).parent,), Path(at[1]))
    return SET if origin == SET else Origin(origin)
