"""A script that replaces one passage of a text file, given `[path, old, new]` as JSON on stdin.

The file changes only if `old` occurs exactly once. An empty `old` creates a new file. The source runs inside
the sandbox or container, so it must be self-contained and use only the standard library.
"""

import json
import sys
from pathlib import Path


def edit(path: Path, old: str, new: str) -> str:
    """Replace the single occurrence of `old` with `new`, and return an error message, or "" on success.

    An empty `old` creates a new file.

    Raises:
        OSError: If the file cannot be accessed.
        ValueError: If it is not UTF-8.
    """
    if not old:
        if path.exists():
            return f"{path} is there already; say in old what to replace"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(new.encode())
        return ""
    text = path.read_bytes().decode()  # Preserve line endings.
    count = text.count(old)
    if count != 1:
        return f"old must stand in {path} once, and stands there {count} times"
    path.write_bytes(text.replace(old, new).encode())
    return ""


def main() -> int:
    path, old, new = json.load(sys.stdin)
    try:
        problem = edit(Path(path), old, new)
    except (OSError, ValueError) as error:
        problem = f"{path}: {error}"
    sys.stdout.write(f"{problem or f'{path} is changed'}\n")
    return int(bool(problem))


if __name__ == "__main__":
    sys.exit(main())
