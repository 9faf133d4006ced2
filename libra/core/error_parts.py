"""Structured pieces of an error message, which the CLI and the Python API render differently.

`str(part)` gives the CLI's wording.
"""

from dataclasses import dataclass
from typing import Final, TypeAlias

ALSO: Final = " | also "
"""The separator between several errors in one message, which is always a single line."""


@dataclass(frozen=True)
class Option:
    """A user-facing option, with its spellings as a CLI flag and as a Python argument."""

    flag: str
    argument: str

    def __str__(self) -> str:
        return self.flag


@dataclass(frozen=True)
class Place:
    """The source of an invalid value in an error message: a file, `file:line` or an option."""

    name: str | Option

    def __str__(self) -> str:
        return f"{self.name}: "


@dataclass(frozen=True)
class Key:
    """The dotted path of a config key that an error message mentions."""

    path: str

    def __str__(self) -> str:
        return self.path


class Subject(Key):
    """The config key whose invalid value an error message is about."""


@dataclass(frozen=True)
class Function:
    """A user's function in an error message, as `file.py:function` or `package.module:function`."""

    name: str

    def __str__(self) -> str:
        return self.name


Part: TypeAlias = str | Option | Place | Key | Function


def option(name: str, value: object = None) -> Option:
    """Build an `Option` whose CLI flag and Python argument are both derived from `name`.

    Args:
        value: The value to show. Use True for a boolean flag, or None to show only the name.
    """
    flag = f"--{name.replace('_', '-')}"
    if value is None:
        return Option(flag, f"{name}=")
    return Option(flag if value is True else f"{flag} {value}", f"{name}={value!r}")


def in_python(part: Part) -> str:
    """Render part of an error message for Python callers, with arguments instead of CLI flags."""
    if isinstance(part, Place):
        return f"{in_python(part.name)}: "
    return part.argument if isinstance(part, Option) else str(part)


OUT: Final = option("out")
FRESH: Final = option("fresh", True)
ANOTHER_OUT: Final = ("give another ", OUT)
SLURM: Final = Option("--slurm", "backend='slurm'")
RAY: Final = Option("--ray", "backend='ray'")
