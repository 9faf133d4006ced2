"""What a row of the table of environment variables is, and how the text of a variable becomes a value."""

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final


@dataclass(frozen=True, slots=True)
class Kind:
    """A type. wanted: completes "must be ...". read: raises ValueError or KeyError for any other text."""

    wanted: str
    read: Callable[[str], Any]


@dataclass(frozen=True, slots=True)
class Variable:
    """One row. Its default is that of its keys.

    keys: dotted key paths that get the value, with blanks between. implies: settings without which it would have no
    effect; they count where it is not 0, and neither a file nor another variable gives them. workload: the only
    `kind` of environment that reads it; empty for all.
    """

    name: str
    keys: str
    kind: Kind
    meaning: str
    implies: Mapping[str, Any] = field(default_factory=dict[str, Any])
    workload: str = ""

    @property
    def origin(self) -> str:
        """Of the values that it sets, as `--show-config` and errors name it."""
        return f"${self.name}"


@dataclass(frozen=True, slots=True)
class Refusal:
    """Variables of the public Libra artifact that mean nothing here.

    names: shell patterns, with blanks between. workload: see `Variable`. is_shared: other programs use such names
    too, so finding one is a warning.
    """

    names: str
    reason: str
    workload: str = ""
    is_shared: bool = False


def one_of(*names: str, **others: str) -> Kind:
    """A choice. others: further spellings, and what they stand for."""
    known = {name: name for name in names} | others
    return Kind(" or ".join(known), known.__getitem__)


def _whole(text: str, least: int) -> int:
    if not re.fullmatch(r"[0-9]{1,15}", text) or int(text) < least:
        raise ValueError(text)
    return int(text)


def _number(text: str, most: float = math.inf) -> float:
    value = float(text)
    if not (math.isfinite(value) and 0 <= value <= most):
        raise ValueError(text)
    return value


def _tp_list(text: str) -> list[int]:
    return [_whole(part.strip(), 1) for part in re.split(r"[:,;]", text)]


def _instances(text: str) -> list[dict[str, int]]:
    return [{"tp": tp, "count": len(list(same))} for tp, same in groupby(_tp_list(text))]


def _url(text: str) -> str:
    if not re.fullmatch(r"https?://\S+", text):
        raise ValueError(text)
    return text


def _ports(text: str) -> str:
    first = _whole(text, 1024)
    if first > 65_436:
        raise ValueError(text)
    return f"{first}-{first + 99}"


_ON: Final = ("1", "true", "yes", "on")
_SWITCH: Final[dict[str, bool]] = {word: word in _ON for word in (*_ON, "0", "false", "no", "off")}

SWITCH: Final = Kind("0 or 1", lambda text: _SWITCH[text.lower()])
WHOLE: Final = Kind("a whole number", lambda text: _whole(text, 0))
POSITIVE: Final = Kind("a whole number from 1", lambda text: _whole(text, 1))
NUMBER: Final = Kind("a number from 0", _number)
FRACTION: Final = Kind("a number from 0 to 1", lambda text: _number(text, 1.0))
TEXT: Final = Kind("text", str)
PATH: Final = Kind("a path", str)
URL: Final = Kind("an http(s) URL", _url)
URLS: Final = Kind("http(s) URLs with commas", lambda text: [_url(part.strip()) for part in text.split(",")])
TP_LIST: Final = Kind("TP degrees such as 4:2:2", _tp_list)
INSTANCES: Final = Kind(TP_LIST.wanted, _instances)
FIRST_PORT: Final = Kind("a port from 1024 to 65436", _ports)
