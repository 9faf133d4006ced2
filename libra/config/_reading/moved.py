"""Lets a generated experiment file find its inputs after its folder is copied elsewhere.

Generated files use absolute paths, so they can be moved without their inputs. A header comment records the
original folder, so they can also be moved with their inputs. The comment also lists snapshots to use for
policies whose source files were left behind.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, cast

from libra.config._key_tree import leaves

_COMMENT_PREFIX: Final = "# If this file is moved: "
_CODE: Final = (".py", ".pickle")


def with_origin(text: str, folder: Path, copies: Mapping[str, str] | None = None) -> str:
    """Insert a comment that records `folder` as the second line of a generated experiment file.

    The text is unchanged if it has no absolute paths and there are no `copies`.

    Args:
        copies: The file name of each policy's snapshot.
    """
    if not copies and " /" not in text and " '/" not in text:
        return text
    first, _, rest = text.partition("\n")
    origin = {"written_in": str(folder.resolve())} | ({"copies": dict(copies)} if copies else {})
    return f"{first}\n{_COMMENT_PREFIX}{json.dumps(origin)}\n{rest}"


def relocate(tree: dict[str, Any], text: str, file: Path) -> None:
    """Update the paths in a generated config, in place, if its file was moved since it was written.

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
    """Parse the original folder and the policy snapshots from a generated file's header comment.

    Returns `(None, {})` if the comment is missing, as in files from earlier releases, or malformed.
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
    """Return the new location of an input file after its experiment's folder moved, or None.

    A file inside that folder is assumed to have moved with it. Any other file counts as moved only if its old
    path is gone.
    """
    is_there = os.path.exists(file)
    if before is None and file.suffix == ".pickle" and not is_there:
        before = file.parent  # All releases write policy snapshots next to the experiment file.
    if before is None or before == here or (is_there and not file.is_relative_to(before)):
        return None
    moved = os.path.normpath(here / os.path.relpath(file, before))
    return Path(moved) if os.path.exists(moved) else None


def _can_be_loaded(source: str) -> bool:
    return (
        os.path.exists(source) if source.endswith(".py") else find_spec(source.partition(".")[0]) is not None
    )
