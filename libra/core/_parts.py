"""The parts of an error's line that a front end words. `str` of a part is the command line's wording."""

from dataclasses import dataclass
from typing import Final, TypeAlias

ALSO: Final = " | also "
"""Separates the errors of one message, which is always one line."""


@dataclass(frozen=True)
class Option:
    """Something that a caller gives, as a command and as a Python call spell it."""

    flag: str
    argument: str

    def __str__(self) -> str:
        return self.flag


@dataclass(frozen=True)
class Place:
    """Where the wrong value comes from: a file, `file:line` or an option."""

    name: str | Option

    def __str__(self) -> str:
        return f"{self.name}: "


@dataclass(frozen=True)
class Key:
    """The dotted path of a setting that a message names."""

    path: str

    def __str__(self) -> str:
        return self.path


class Subject(Key):
    """The key whose value is wrong."""


@dataclass(frozen=True)
class Function:
    """A user's function, as `file.py:function` or `package.module:function`."""

    name: str

    def __str__(self) -> str:
        return self.name


Part: TypeAlias = str | Option | Place | Key | Function


def option(name: str, value: object = None) -> Option:
    """Return the option whose flag and argument have one name. value: True for a switch, None to name it alone."""
    flag = f"--{name.replace('_', '-')}"
    if value is None:
        return Option(flag, f"{name}=")
    return Option(flag if value is True else f"{flag} {value}", f"{name}={value!r}")


def in_python(part: Part) -> str:
    """Word a part for the caller of a Python function."""
    if isinstance(part, Place):
        return f"{in_python(part.name)}: "
    return part.argument if isinstance(part, Option) else str(part)


OUT: Final = option("out")
FRESH: Final = option("fresh", True)
ANOTHER_OUT: Final = ("give another ", OUT)
SLURM: Final = Option("--slurm", "backend='slurm'")
RAY: Final = Option("--ray", "backend='ray'")
