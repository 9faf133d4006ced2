"""The provenance of config values, which determines their precedence and how their paths resolve."""

import re
from enum import IntEnum
from pathlib import Path
from typing import Final, Self

OUTSIDE_FILES: Final = ("--set", "$")
"""The label prefixes of values that come from the command line or from environment variables."""
_FILE_AND_LINE: Final = re.compile(r"(.*?):\d+(?=:|$)")


class Rank(IntEnum):
    """The precedence of a config value's source.

    If a setting is given under two aliases, the value with the higher rank wins.
    """

    DEFAULT = 0
    CHOSEN = 1
    FILE = 2
    """A value from a config file, a Python mapping, or a config that Libra builds for its own study."""
    VARIABLE = 3
    POINT = 4
    """A value set by a point on a sweep's axis."""
    ASSIGNMENT = 5
    """An override given with `--set` or `set=`."""
    ARGUMENT = 6
    """A value from a Python argument other than `set=`, such as `policy=`."""


class Origin(str):
    """The source of a config value, such as a file and line or a command-line override.

    The string is its label, so messages can use an origin as text.

    Attributes:
        folders: The directories to search, in order, if the value is a relative path. An entry of None means
            the experiment's folder.
        file: The file that sets the value, if any.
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
        """The origin as plain text, as shown in messages, `--show-config` and stored sweeps."""
        return str(self)

    def derived(self, label: str, rank: Rank | None = None) -> "Origin":
        """Return a copy with a new label, for a config value that is computed from this origin's value.

        Relative paths in both values then refer to the same files.
        """
        return Origin(label, self.rank if rank is None else rank, self.folders, self.file)

    def __eq__(self, other: object) -> bool:
        is_alike = not isinstance(other, Origin) or (self.rank, self.folders) == (other.rank, other.folders)
        return is_alike and super().__eq__(other) is True

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__


DEFAULT: Final = Origin("default", Rank.DEFAULT)


def in_file(file: Path, line: int) -> Origin:
    """Return the origin for a config value set on the given 1-based line of a file."""
    return Origin(f"{file}:{line}", Rank.FILE, (file.parent,), file)


def variable(name: str) -> Origin:
    """Return the origin for a config value set by an environment variable."""
    return Origin(f"${name}", Rank.VARIABLE, (Path(),))


def assignment(label: str) -> Origin:
    """Return the origin for a `--set` or `set=` override.

    Its relative paths resolve in the current directory, or else in the experiment's folder.
    """
    return Origin(label, Rank.ASSIGNMENT, (Path(), None))


SET: Final = assignment("set=")


def argument(label: str) -> Origin:
    """Return the origin for a config value set by a Python argument other than `set=`."""
    return Origin(label, Rank.ARGUMENT)


def typed(origin: str) -> Origin:
    """Convert a plain string label to an `Origin`, or return an `Origin` unchanged.

    A label such as `--set a`, `$A` or `job.yaml:2` gives the rank and folders of that kind of source.
    """
    if isinstance(origin, Origin):
        return origin
    if origin.startswith(OUTSIDE_FILES):
        return variable(origin[1:]) if origin[0] == "$" else assignment(origin)
    if at := _FILE_AND_LINE.match(origin):
        return Origin(origin, Rank.FILE, (Path(at[1]).parent,), Path(at[1]))
    return SET if origin == SET else Origin(origin)
