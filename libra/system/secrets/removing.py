"""Removes secrets from settings and text, and tells whether a file's content still has one."""

import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, Final, cast

from libra.system.secrets.finding import (
    SHORTEST_SECRET,
    WELL_KNOWN,
    is_distinctive,
    is_flag,
    is_secret_number,
    secrets_in_environment,
    secrets_in_setting,
)

_Path = tuple[str, ...]

REMOVED: Final = "<removed>"
_SHORTEST_WORD: Final = 4
_SMALL_FILE_BYTES: Final = 100_000
_of_jobs: frozenset[str] = frozenset()
"""The secrets of the jobs that this process has read."""


def without_secrets[ValueT](
    value: ValueT, *, also: Iterable[str] = (), under: re.Pattern[str] | None = None
) -> ValueT:
    """Return a config or a text with each secret replaced by `REMOVED`. `value` itself is not changed.

    A config loses the values that `finding` recognizes, wherever it repeats them. A text loses those of the
    jobs that `remember_secrets` has seen. Both lose the environment's secrets and well-known forms of keys.

    Args:
        also: Further strings to remove.
        under: Matches the dotted keys under which every string is removed.
    """
    is_text = isinstance(value, str)
    found = _of_jobs if is_text else secrets_in(value)
    everywhere = frozenset({*also, *filter(is_distinctive, found), *secrets_in_environment()})
    if is_text:
        return cast(ValueT, WELL_KNOWN.sub(REMOVED, _without(str(value), everywhere)))
    if not (found or everywhere or under):
        return value

    def redacted(path: _Path, each: Any) -> Any:
        if isinstance(each, str) and under and under.search(".".join(path)):
            return REMOVED
        own = _secrets_at(path, each)
        if isinstance(each, str):
            return _without(each, everywhere.union(own))
        return REMOVED if own else each

    return _mapped(value, (), redacted)


def secrets_in(config: Any) -> set[str]:
    """Return the secrets that a config's settings hold."""
    found: set[str] = set()
    _mapped(config, (), lambda path, each: found.update(_secrets_at(path, each)))
    return found


def remember_secrets(config: Any) -> None:
    """Note a job's secrets, so that they are found in any text or file that this process writes later."""
    global _of_jobs
    _of_jobs |= secrets_in(config)


def holds_secret(content: bytes) -> bool:
    """Return whether a file's content has a secret of a remembered job or of the environment.

    A small file, such as a config or a snapshot of code, is also searched for well-known forms of keys.
    """
    known = _of_jobs | secrets_in_environment()
    # YAML, JSON and shells escape quotes and wrap lines, but leave a run of plain characters whole.
    pieces = {max(re.split(r"[^A-Za-z\d_.+/=-]", each), key=len) for each in known}
    if any(each.encode(errors="replace") in content for each in pieces if is_distinctive(each)):
        return True
    text = content.decode(errors="replace") if len(content) <= _SMALL_FILE_BYTES else ""
    # A short secret may also be an ordinary word, so it does not count in a file that has lost its secrets.
    short = frozenset(each for each in pieces if len(each) >= _SHORTEST_WORD and REMOVED not in text)
    return _without(text, short) != text or bool(WELL_KNOWN.search(text))


def is_same_but_for_secrets(first: str, second: str) -> bool:
    """Return whether two texts are equal, if `REMOVED` in either stands for any text in the other."""
    return any(
        re.fullmatch(".+".join(map(re.escape, one.split(REMOVED))), other, re.DOTALL)
        for one, other in ((first, second), (second, first))
    )


def _secrets_at(path: _Path, value: str | int) -> tuple[str, ...]:
    parent, name = ("", "", *path)[-2:]
    if isinstance(value, str):
        return secrets_in_setting(parent, name, value)
    return (str(value),) if is_secret_number(name, value) else ()


def _mapped(value: Any, path: _Path, change: Callable[[_Path, Any], Any]) -> Any:
    """Return a copy of a config with `change` applied to each string and integer.

    A list's items have the list's path.
    """
    if isinstance(value, dict):
        items = cast(dict[Any, Any], value).items()
        # YAML reads `{api_key:abc}`, which lacks a space, as a key without a value.
        return {
            change(path, key) if each is None and ":" in str(key) else key: _mapped(
                each, (*path, *str(key).split(".")), change
            )
            for key, each in items
        }
    if isinstance(value, (list, tuple)):
        words = list(cast(Iterable[Any], value))
        return [
            _mapped(each, (*path, before) if is_flag(before) else path, change)
            for before, each in zip(["", *words], words, strict=False)
        ]
    return change(path, value) if isinstance(value, (str, int)) else value


def _without(text: str, secrets: frozenset[str]) -> str:
    return _pattern(secrets).sub(REMOVED, text) if secrets else text


@lru_cache(maxsize=64)
def _pattern(secrets: frozenset[str]) -> re.Pattern[str]:
    """Match the longest secret first, a short one only as a whole word, and what is removed already."""
    longest_first = sorted(filter(None, {*secrets, REMOVED}), key=len, reverse=True)
    return re.compile(
        "|".join(
            re.escape(each) if len(each) >= SHORTEST_SECRET else rf"(?<![\w.]){re.escape(each)}(?![\w.])"
            for each in longest_first
        )
    )
