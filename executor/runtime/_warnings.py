"""Keeps the warnings that a run prints, over all its attempts, for its result in Python."""

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.system.attempts import RUN_FILE

_FILE: Final = "logs/warnings.log"
_PREFIX: Final = "warning: "


def is_warning(line: str) -> bool:
    """Whether a printed line is a warning."""
    return line.startswith(_PREFIX)


def keep_warning(root: Path, line: str) -> None:
    """Store a printed line if it is a warning. A full disk is reported by what needs it more."""
    if is_warning(line):
        with suppress(OSError):
            (root / _FILE).parent.mkdir(exist_ok=True)
            with (root / _FILE).open("a", encoding="utf-8", errors="replace") as file:
                print(*line.removeprefix(_PREFIX).splitlines(), file=file)


def keeping_warnings(root: Path, say: Callable[[str], None]) -> Callable[[str], None]:
    """Return a `say` that also stores the warnings."""

    def say_and_keep(line: str) -> None:
        keep_warning(root, line)
        say(line)

    return say_and_keep


def kept_warnings(root: Path) -> list[str]:
    """Return the changes that resumes have announced, and then the other warnings, each once."""
    lines: list[str] = []
    with suppress(OSError, ValueError):
        lines += json.loads((root / RUN_FILE).read_bytes()).get("warnings", [])
    with suppress(OSError):
        lines += (root / _FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    return list(dict.fromkeys(lines))
