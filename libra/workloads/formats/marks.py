"""Fast search for literal markers in long text, to skip to where a regex can match.

A regex that begins with an optional part is tried at every character, which is a hundred times slower.
"""

import heapq
import re
from collections.abc import Iterator


class Marks:
    """A set of literal strings, compiled for fast searching in long text."""

    def __init__(self, *words: str) -> None:
        # A regex is fast only if all its matches begin with the same character.
        self._patterns = {
            initial: re.compile("|".join(re.escape(word) for word in words if word[0] == initial))
            for initial in {word[0] for word in words}
        }

    def first_in(self, text: str, start: int = 0) -> int:
        """Return the index of the first marker at or after `start`, or `len(text)` if there is none."""
        first = len(text)
        for initial, pattern in self._patterns.items():
            candidate = text.find(initial, start, first)
            if candidate >= 0 and (found := pattern.search(text, candidate)):
                first = min(first, found.start())
        return first

    def all_in(self, text: str) -> Iterator[re.Match[str]]:
        """Return every marker in the text, in order, in one pass for each initial."""
        found = [pattern.finditer(text) for initial, pattern in self._patterns.items() if initial in text]
        return heapq.merge(*found, key=re.Match[str].start)
