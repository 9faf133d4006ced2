"""Replaces a passage of a text file: a program that reads `[path, old, new]` as JSON.

Guarantees that a file is changed in one place that `old` names beyond doubt, or not at all; an empty `old` makes a
new file. Runs where the file lies, in a sandbox or a container: standard library only, and its source is its whole
self.
"""

import json
import sys
from pathlib import Path


def edit(path: Path, old: str, new: str) -> str:
    """Change the file; returns what is wrong, empty where nothing is. Raises OSError, and ValueError for no UTF-8."""
    if not old:
        if path.exists():
            return f"{path} is there already; say in old what to replace"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(new.encode())
        return ""
    text = path.read_bytes().decode()  # line ends stay as they are
    count = text.count(old)
    if count != 1:
        return f"old must stand in {path} once, and stands there {count} times"
    path.write_bytes(text.replace(old, new).encode())
    return ""


def main() -> int:
    """The exit code."""
    path, old, new = json.load(sys.stdin)
    try:
        wrong = edit(Path(path), old, new)
    except (OSError, ValueError) as error:
        wrong = f"{path}: {error}"
    sys.stdout.write(f"{wrong or f'{path} is changed'}\n")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
