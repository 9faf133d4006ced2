"""Lets an experiment file that Libra generated find its inputs after the file is moved.

Such a file uses absolute paths, which keep working if it moves alone. A header comment records its original
folder, so that the paths can be updated if the inputs move too. The comment also lists saved copies of custom
policies, to load if their source files are missing.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, cast

from libra.config.key_tree import leaves

_COMMENT_PREFIX: Final = "# If this file is moved: "
_CODE: Final = (".py", ".pickle")


def with_origin(text: str, folder: Path, copies: Mapping[str, str] | None = None) -> str:
    """Add a comment with its folder to a generated experiment file, so that a move can be detected.

    The comment becomes the second line. It is omitted if there are no absolute paths and no `copies`.

    Args:
        copies: For each custom policy, the file name of a saved copy to load if its source is missing.
    """
    if not copies and " /" not in text and " '/" not in text:
        return text
    first, _, rest = text.partition("\n")
    origin = {"written_in": str(folder.resolve())} | ({"copies": dict(copies)} if copies else {})
    return f"{first}\n{_COMMENT_PREFIX}{json.dumps(origin)}\n{rest}"


def relocate(tree: dict[str, Any], text: str, file: Path) -> None:
    """Update the input paths in a config that Libra generated, in place, if its file has moved.

    Args:
        text: The contents of `file`, from which `tree` was parsed.
    """
    if not text.startswith("# Written by"):
        return
    here = file.resolve().parent
    texts = [(path, value) for path, value in leaves(tree, _is_container) if isinstance(value, str)]
    before, copies = _origin(text)
    for path, value in texts:
        holder: Any = tree
        for key in path[:-1]:
            holder = holder[key]
        holder[path[-1]] = _relocated(value, before, here, copies)


def _is_container(path: tuple[Any, ...], value: object) -> bool:
    return isinstance(value, dict | list)


def _origin(text: str) -> tuple[Path | None, Mapping[str, str]]:
    """Read a generated file's original folder and saved policy copies from its header comment.

    Returns `(None, {})` if the comment is malformed or missing.
    """
    second = text.partition("\n")[2].partition("\n")[0]
    with suppress(ValueError, KeyError, TypeError):
        origin = cast(dict[str, Any], json.loads(second.removeprefix(_COMMENT_PREFIX)))
        return Path(origin["written_in"]), dict(origin.get("copies", {}))
    return None, {}


def _relocated(value: str, before: Path | None, here: Path, copies: Mapping[str, str]) -> str:
    source, colon, name = value.rpartition(":")
    file, ending = (source, colon + name) if source.endswith(_CODE) else (value, "")
    if os.path.isabs(file) and (moved := _moved_file(Path(file), before, here)):
        return f"{moved}{ending}"
    if value in copies and before != here and not _can_be_loaded(source):
        return f"{here / copies[value]}:{name}"
    return value


def _moved_file(file: Path, before: Path | None, here: Path) -> Path | None:
    """Return an input file's new path after its experiment's folder moved from `before` to `here`.

    Returns None if the file is not found there. A file outside the old folder is looked for only if its old
    path no longer exists.
    """
    is_there = os.path.exists(file)
    if before is None and file.suffix == ".pickle" and not is_there:
        before = file.parent  # Policy snapshots lie next to the experiment file.
    if before is None or before == here or (is_there and not file.is_relative_to(before)):
        return None
    moved = os.path.normpath(here / os.path.relpath(file, before))
    return Path(moved) if os.path.exists(moved) else None


def _can_be_loaded(source: str) -> bool:
    return (
        os.path.exists(source) if source.endswith(".py") else find_spec(source.partition(".")[0]) is not None
    )
