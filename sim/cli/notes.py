"""Defers a command's informational notes, so that they are printed after its result."""

import argparse
import re
from collections.abc import Iterable
from typing import Final

from libra.job.sources.arguments import say

_NEEDS_NO_ACTION: Final = re.compile(r"note: (workload: [^;]*$|chose \d+ x )")
"""Matches a note on how the workload was read, unless a fix follows a semicolon. It also matches the note on the
chosen placement, which the result's `job:` line repeats."""


class Notes:
    """Collects a command's notes, and prints them after its result. Warnings are printed immediately.

    Args:
        details: Whether to print the notes that need no action too.
        immediate: Whether to print every note at once, for a command that will have no result to put first.
    """

    def __init__(self, *, details: bool, immediate: bool = False) -> None:
        self._immediate = immediate
        self._details = details
        self._held: list[str] = []

    def add(self, lines: Iterable[str]) -> None:
        """Defer the lines that begin with `note:`, unless `immediate` is set, and print the others to stderr now."""
        for line in lines:
            if line.startswith("note: ") and not self._immediate:
                self._held.append(line)
            else:
                say([line])

    def print(self) -> None:
        """Print the deferred notes to stderr, and say how many more `--details` would show."""
        held = list(dict.fromkeys(self._held))
        shown = [line for line in held if self._details or not _NEEDS_NO_ACTION.match(line)]
        if num_hidden := len(held) - len(shown):
            shown.append(f"--details shows {num_hidden} more note{'s' * (num_hidden > 1)} on the job")
        say(shown)


def notes_for(args: argparse.Namespace) -> Notes:
    """Return a `Notes` buffer configured by `--details`, and by `--show-config` if the command has it."""
    return Notes(details=args.details, immediate=getattr(args, "show_config", False))
