"""Range checks for the `__post_init__` of a config class.

Each skips a field that is None, and starts its message with the field's name, by which validation finds the file and
line.
"""

from collections.abc import Callable
from typing import Final, Literal

_Interval = Literal["[0, 1]", "[0, 1)", "(0, 1]", "(0, 1)"]
_CONTAINS: Final[dict[_Interval, Callable[[float], bool]]] = {
    "[0, 1]": lambda value: 0 <= value <= 1,
    "[0, 1)": lambda value: 0 <= value < 1,
    "(0, 1]": lambda value: 0 < value <= 1,
    "(0, 1)": lambda value: 0 < value < 1,
}


def at_least(config: object, least: int, *names: str) -> None:
    """Raise ValueError if any of the named fields of `config` is less than `least`."""
    for name in names:
        if (value := getattr(config, name)) is not None and value < least:
            raise ValueError(f"{name} must be at least {least}, not {value}")


def positive(config: object, *names: str) -> None:
    """Raise ValueError unless each of the named fields of `config` is above 0."""
    for name in names:
        if (value := getattr(config, name)) is not None and not value > 0:
            raise ValueError(f"{name} must be positive, got {value}")


def not_negative(config: object, *names: str, hint: str = "") -> None:
    """Raise ValueError unless each of the named fields of `config` is 0 or more. `hint` says what 0 means."""
    for name in names:
        if (value := getattr(config, name)) is not None and not value >= 0:
            remark = f" ({hint})" if hint else ""
            raise ValueError(f"{name} must not be negative{remark}, got {value}")


def within(config: object, interval: _Interval, *names: str) -> None:
    """Raise ValueError unless each of the named fields of `config` is a fraction in `interval`."""
    for name in names:
        if (value := getattr(config, name)) is not None and not _CONTAINS[interval](value):
            raise ValueError(f"{name} must lie in {interval}, got {value}")
