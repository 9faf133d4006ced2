"""The tool `search`: finds a text in a file or below a folder. It reads its arguments as a JSON object."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

_MOST_FILES = 100


def in_file(path: Path, term: bytes) -> list[str]:
    """Return each line that has the term, after its number."""
    lines = enumerate(path.read_bytes().split(b"\n"), 1)
    return [f"{number}:{line.decode(errors='replace').rstrip()}" for number, line in lines if term in line]


def in_folder(folder: Path, term: bytes) -> list[str]:
    """Return each text file that has the term, with its number of such lines."""
    found: list[str] = []
    for path in _files(folder):
        with contextlib.suppress(OSError):
            content = path.read_bytes()
            if term in content and b"\0" not in content:
                count = sum(term in line for line in content.split(b"\n"))
                found.append(f"{path} (matching lines: {count})")
    if len(found) > _MOST_FILES:
        return [f"{len(found)} files match; search for something more specific, or in a smaller folder"]
    return found


def _files(folder: Path) -> Iterator[Path]:
    """Hidden files and folders are left out, and with them the history and the installed packages."""
    for parent, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        paths = (Path(parent, name) for name in sorted(names) if not name.startswith("."))
        yield from (path for path in paths if path.is_file())


def main() -> int:
    """Return the exit code."""
    given = json.loads(sys.stdin.buffer.read())
    path, term = Path(given.get("path") or "."), given["search_term"].encode(errors="replace")
    try:
        lines, code = in_folder(path, term) if path.is_dir() else in_file(path, term), 0
    except OSError as error:
        lines, code = [f"{path}: {error.strerror}"], 1
    answer = "\n".join(lines) or f"nothing in {path} matches"
    sys.stdout.buffer.write(f"{answer}\n".encode(errors="replace"))
    return code


if __name__ == "__main__":
    sys.exit(main())
