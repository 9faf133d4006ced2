"""Suggestions for misspelled names and keyword arguments, and abbreviations of names for tables."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from difflib import get_close_matches
from functools import wraps
from inspect import signature
from typing import Final

from libra.core.errors import UserError, worded_for_python

_MAX_LISTED: Final = 16
_NUM_NEAREST: Final = 3


def alternatives(given: str, known: Collection[str], title: str = "known") -> str:
    """Return a hint for an unknown name: all known names if there are few, else the three closest."""
    if len(known) <= _MAX_LISTED:
        return f"{title}: {', '.join(known) or 'none'}"
    return nearest_names(given, known)


def nearest_names(given: str, known: Collection[str]) -> str:
    """Return a phrase for an error message that lists the three known names closest to `given`."""
    if len(known) <= _NUM_NEAREST:
        return f"there {'is' if len(known) == 1 else 'are'} {listed(known) or 'none'}"
    word, by_folded = given.lower(), {name.lower(): name for name in known}
    containing = sorted((name for name in known if word and word in name.lower()), key=len)
    similar = get_close_matches(word, by_folded, n=_NUM_NEAREST, cutoff=0.0)
    nearest = list(dict.fromkeys([*containing, *map(by_folded.__getitem__, similar)]))[:_NUM_NEAREST]
    return f"the nearest of {len(known)} are {listed(nearest)}"


def listed(words: Iterable[str]) -> str:
    """Join words in the form `a, b and c`."""
    *others, last = list(words) or [""]
    return f"{', '.join(others)} and {last}" if others else last


def shortened(texts: Iterable[str], most: int) -> dict[str, str]:
    """Map each text to an abbreviation of at most `most` characters.

    The middle is elided, or the end if that would be ambiguous. Texts that would be ambiguous either way stay
    whole.
    """
    forms = {text: text for text in texts}
    left = [text for text in forms if len(text) > most]
    for head in ((most - 1) // 2, most - 1):
        short = {text: f"{text[:head]}…{text[len(text) - (most - 1 - head) :]}" for text in left}
        counts = Counter(short.values())
        forms |= {text: form for text, form in short.items() if counts[form] == 1}
        left = [text for text, form in short.items() if counts[form] > 1]
    return forms


class UnknownArgument(UserError, TypeError):
    """An error for an argument that a function does not accept. It is also a `TypeError`."""


def explains_keywords[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function to reject unexpected arguments with a "did you mean" hint.

    The function's own errors are reworded to mention Python arguments instead of CLI flags.
    """
    known = signature(function).parameters
    positional = [name for name, each in known.items() if each.kind is not each.KEYWORD_ONLY]

    @wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> R:
        if len(args) > len(positional):
            raise UnknownArgument(
                f"{function.__name__}() takes only {' and '.join(positional)} by position, but got {len(args)} "
                f"arguments; {_fix_for_extras(list(known), positional)}"
            )
        for name in (each for each in kwargs if each not in known):
            similar = get_close_matches(name, list(known), n=1)
            fix = (
                f"did you mean {similar[0]}=?"
                if similar
                else f"give a setting of the job as set={{{name!r}: ...}}"
            )
            raise UnknownArgument(f"{name}=: {function.__name__}() has no such argument; {fix}")
        with worded_for_python():
            return function(*args, **kwargs)

    return checked


def _fix_for_extras(known: list[str], placed: list[str]) -> str:
    if "policies" in placed:
        return "put all policies in one list, and give the other arguments by name"
    if "experiment" in known and "experiment" not in placed:
        return "give a job as experiment=, and the other arguments by name"
    return f"give the others by name: {', '.join(f'{name}=' for name in known if name not in placed)}"
