"""The `file_editor` tool, which views, creates and edits files. It reads JSON arguments from stdin."""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

_CONTEXT_LINES = 4
_FOLDER_LEVELS = 2
_DEFINITION = re.compile(r"\s*(?:class|def|async def)\s")


class Refused(Exception):
    """An error that rejects an invalid tool call without changing any file. The message gives the reason."""


def view(path: Path, given: dict[str, Any]) -> str:
    """List a folder, or show a file with line numbers."""
    if path.is_dir():
        return "\n".join(_entries(path, _FOLDER_LEVELS))
    lines = _lines(_read(path))
    first, last = _range(given.get("view_range") or [1, -1], len(lines))
    numbers = list(range(first, last + 1))
    if given.get("concise") and path.suffix == ".py":
        numbers = [number for number in numbers if _DEFINITION.match(lines[number - 1])]
    return _numbered(lines, numbers) or f"{path} has no such lines"


def create(path: Path, given: dict[str, Any]) -> str:
    """Create a file with the given `file_text`. The file must not exist yet."""
    text = _required_argument(given, "file_text")
    if path.exists():
        raise Refused(f"{path} exists already; change it with str_replace")
    path.parent.mkdir(parents=True, exist_ok=True)
    _change(path, None, text)
    return f"{path} is created"


def str_replace(path: Path, given: dict[str, Any]) -> str:
    """Replace `old_str`, which must occur exactly once in the file, with `new_str`."""
    text, old, new = _read(path), _required_argument(given, "old_str"), given.get("new_str", "")
    count = text.count(old) if old else 0
    if count != 1:
        raise Refused(f"old_str must stand in {path} once, and stands there {count} times")
    changed = text.replace(old, new)
    _change(path, text, changed)
    return _report(path, changed, text[: text.index(old)].count("\n") + 1, new)


def insert(path: Path, given: dict[str, Any]) -> str:
    """Insert `new_str` after line `insert_line`, or at the top of the file if that is 0."""
    text = _read(path)
    after = _required_argument(given, "insert_line")
    new = _required_argument(given, "new_str")
    lines = _lines(text)
    if not 0 <= after <= len(lines):
        raise Refused(f"insert_line must be from 0 to {len(lines)}, got {after}")
    changed = _with_final_newline("".join(lines[:after])) + _with_final_newline(new) + "".join(lines[after:])
    _change(path, text, changed)
    return _report(path, changed, after + 1, new)


def undo_edit(path: Path, given: dict[str, Any]) -> str:
    """Undo the last change that this tool made to the file."""
    earlier = _earlier_texts(path)
    if not earlier:
        raise Refused(f"{path} has no change to undo")
    text = earlier.pop()
    if text is None:
        path.unlink()
    else:
        path.write_bytes(text.encode())
    _history(path).write_text(json.dumps(earlier))
    return f"the last change of {path} is undone"


def _required_argument(given: dict[str, Any], name: str) -> Any:
    if name not in given:
        raise Refused(f"{given['command']} needs {name}")
    return given[name]


def _read(path: Path) -> str:
    return path.read_bytes().decode()  # Preserve line endings.


def _lines(text: str) -> list[str]:
    """Split text only at newlines, unlike `splitlines`, so that line numbers match grep and tracebacks."""
    return re.findall(r".*\n|.+", text)


def _with_final_newline(text: str) -> str:
    return text if not text or text.endswith("\n") else text + "\n"


def _range(wanted: list[Any], count: int) -> tuple[int, int]:
    if len(wanted) != 2 or not all(type(number) is int for number in wanted):
        raise Refused("view_range must be two line numbers, such as [10, 40] or [10, -1]")
    first, last = wanted
    if not 1 <= first <= max(count, 1) or (last != -1 and last < first):
        raise Refused(f"view_range is {wanted}, but the file has the lines 1 to {count}")
    return first, count if last == -1 else min(last, count)


def _numbered(lines: list[str], numbers: list[int]) -> str:
    return "\n".join(f"{number:6}\t" + lines[number - 1].rstrip("\r\n") for number in numbers)


def _report(path: Path, text: str, first: int, new: str) -> str:
    lines = _lines(text)
    last = min(len(lines), first + new.count("\n") + _CONTEXT_LINES)
    numbers = list(range(max(1, first - _CONTEXT_LINES), last + 1))
    return f"{path} is changed, and now reads:\n{_numbered(lines, numbers)}"


def _entries(folder: Path, levels: int) -> list[str]:
    found: list[str] = []
    for entry in sorted(folder.iterdir()):
        if not entry.name.startswith("."):
            found.append(f"{entry}/" if entry.is_dir() else str(entry))
            found += _entries(entry, levels - 1) if levels > 1 and entry.is_dir() else []
    return found


def _history(path: Path) -> Path:
    """Return the path of a file's undo history, in the episode's temporary folder outside the repository."""
    name = hashlib.sha256(os.fsencode(path.resolve())).hexdigest()[:32]
    return Path(os.environ.get("TMPDIR", "/tmp"), f".edits-{name}")


def _earlier_texts(path: Path) -> list[str | None]:
    return json.loads(_history(path).read_text()) if _history(path).exists() else []


def _change(path: Path, before: str | None, after: str) -> None:
    content = after.encode()
    path.write_bytes(content)
    _history(path).write_text(json.dumps([*_earlier_texts(path), before]))


def main() -> int:
    """Run the editor command given as JSON on stdin, print its result and return the exit code."""
    given = json.loads(sys.stdin.buffer.read())
    commands = {each.__name__: each for each in (view, create, str_replace, insert, undo_edit)}
    path, code = Path(given["path"]), 1
    try:
        if given["command"] not in commands:
            raise Refused(f"there is no command {given['command']!r}; there is {', '.join(commands)}")
        answer, code = commands[given["command"]](path, given), 0
    except Refused as error:
        answer = str(error)
    except (OSError, ValueError) as error:
        answer = f"{path}: {getattr(error, 'strerror', None) or error}"
    sys.stdout.buffer.write(f"{answer}\n".encode(errors="replace"))
    return code


if __name__ == "__main__":
    sys.exit(main())
