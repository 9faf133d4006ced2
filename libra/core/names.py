"""Helpers for names in messages and tables: suggestions for typos, and unambiguous abbreviations."""

from collections import Counter
from collections.abc import Collection, Iterable
from difflib import get_close_matches
from typing import Final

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
