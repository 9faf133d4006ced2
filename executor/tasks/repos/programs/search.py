"""The agent's `search` tool, which finds text in a file or folder. Arguments arrive as JSON on stdin."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

_MAX_FILES = 100


def in_file(path: Path, term: bytes) -> list[str]:
    """Return the file's lines that contain `term`, each prefixed with its line number."""
    lines = enumerate(path.read_bytes().split(b"\n"), 1)
    return [f"{number}:{line.decode(errors='replace').rstrip()}" for number, line in lines if term in line]


def in_folder(folder: Path, term: bytes) -> list[str]:
    """List the text files under `folder` that contain `term`, with their counts of matching lines.

    If over 100 files match, return only a request to narrow the search.
    """
    found: list[str] = []
    for path in _files(folder):
        with contextlib.suppress(OSError):
            content = path.read_bytes()
            if term in content and b"\0" not in content:
                count = sum(term in line for line in content.split(b"\n"))
                found.append(f"{path} (matching lines: {count})")
    if len(found) > _MAX_FILES:
        return [f"{len(found)} files match; search for something more specific, or in a smaller folder"]
    return found


def _files(folder: Path) -> Iterator[Path]:
    """Yield the non-hidden files under `folder`, which excludes `.git` and any packages in `.venv`."""
    for parent, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        paths = (Path(parent, name) for name in sorted(names) if not name.startswith("."))
        yield from (path for path in paths if path.is_file())


def main() -> int:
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
