"""Argument validation for the methods of the result classes."""

import os
from collections.abc import Sequence
from math import isfinite
from numbers import Real
from pathlib import Path
from typing import Any, Literal, NoReturn, TypeAlias, cast

from libra.core.errors import UserError

Colour: TypeAlias = Literal["age", "group"]
"""What the colour of a turn shows in a Gantt chart."""


def refuse(name: str, value: object, fix: str) -> NoReturn:
    """Raise a one-line `UserError` that shows an invalid argument and how to fix it."""
    shown = value.__name__ if isinstance(value, type) else repr(value)
    if "\n" in shown:
        shown = f"a {type(value).__name__}"
    raise UserError(fix, place=f"{name}={shown:.80}")


def folder_of(name: str, value: Any) -> Path:
    """Convert a directory argument to a `Path`, raising `UserError` if it is not a string or path."""
    if not isinstance(value, str | os.PathLike):
        refuse(name, value, "give a folder, as text or as a Path")
    return Path(cast(str, value))


def check_window(window_s: Any) -> None:
    """Raise `UserError` unless `window_s` is None or a finite (start, end) pair with start < end."""
    if window_s is None:
        return
    ends: list[Any] = list(cast(Sequence[Any], window_s)) if isinstance(window_s, tuple | list) else []
    is_pair = len(ends) == 2 and all(isinstance(each, Real) and isfinite(each) for each in ends)
    if not is_pair or ends[0] >= ends[1]:
        refuse(
            "window_s", cast(object, window_s), "give its start and a later end in seconds, such as (0, 60)"
        )
