"""Storage of a run's printed warnings across attempts, for the Python API's result."""

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.findings import Level
from libra.core.presenting import split_label
from libra.system.attempts import RUN_FILE
from libra.system.secrets import without_secrets

_FILE: Final = "logs/warnings.log"


def is_warning(line: str) -> bool:
    """Return whether a printed line is a warning."""
    return split_label(line)[0] is Level.WARNING


def keep_warning(root: Path, line: str) -> None:
    """Append a printed line to the run's warning log if it is a warning.

    Write errors are ignored, because more important writers report a full disk.
    """
    if is_warning(line):
        with suppress(OSError):
            (root / _FILE).parent.mkdir(exist_ok=True)
            with (root / _FILE).open("a", encoding="utf-8", errors="replace") as file:
                print(*split_label(without_secrets(line))[1].splitlines(), file=file)


def keeping_warnings(root: Path, say: Callable[[str], None]) -> Callable[[str], None]:
    """Wrap the print function `say` so that it also stores warnings in the run folder."""

    def say_and_keep(line: str) -> None:
        keep_warning(root, line)
        say(line)

    return say_and_keep


def kept_warnings(root: Path) -> list[str]:
    """Return a run's stored warnings without duplicates, starting with changes detected on resume."""
    lines: list[str] = []
    with suppress(OSError, ValueError):
        lines += json.loads((root / RUN_FILE).read_bytes()).get("warnings", [])
    with suppress(OSError):
        lines += (root / _FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    return list(dict.fromkeys(lines))
