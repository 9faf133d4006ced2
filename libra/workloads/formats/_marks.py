"""Finds fixed marks in a long text, so that a regular expression need only start where it can match.

A pattern that begins with an optional part is tried at every character, which is a hundred times slower.
"""

import re


class Marks:
    """Some fixed words."""

    def __init__(self, *words: str) -> None:
        # A pattern is fast only if all its matches begin with the same character.
        self._patterns = {
            initial: re.compile("|".join(re.escape(word) for word in words if word[0] == initial))
            for initial in {word[0] for word in words}
        }

    def first_in(self, text: str, start: int = 0) -> int:
        """Return where the first of the words stands from `start` on, or the text's length if none does."""
        first = len(text)
        for initial, pattern in self._patterns.items():
            candidate = text.find(initial, start, first)
            if candidate >= 0 and (found := pattern.search(text, candidate)):
                first = min(first, found.start())
        return first
