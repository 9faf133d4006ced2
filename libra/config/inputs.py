"""Finds the files that a job reads, so that `--fresh` never deletes one of them."""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from libra.config.reading.tree import Document, leaves
from libra.core.errors import ANOTHER_OUT, FRESH, UserError

_SEPARATORS: Final = re.compile(r"""[\s=,:;"']+""")
"""Splits a command, an option or `file.py:name` into the words that may be paths."""
_MAX_LINKS: Final = 40
_MAX_ENTRIES: Final = 10_000
"""The number of entries of a folder that are searched for links. A data folder may have millions."""


def named_files(document: Document) -> set[Path]:
    """Return a job's config files, and every existing path or glob pattern that a config value mentions.

    Every string counts, because users' own settings and commands can name files too.
    """
    found = {origin.file for origin in map(document.origin, document.origins) if origin.file}
    for place, value in leaves(document.tree, lambda _, each: isinstance(each, dict | list | tuple)):
        if isinstance(value, str) and value and place != ("name",):
            folder = document.folder_of(place)
            words = filter(None, {value, *_SEPARATORS.split(value)})
            found.update(folder / os.path.expanduser(word) for word in words if "\0" not in word)
    return {path for path in found if os.path.exists(path) or "*" in str(path)}


def refuse_to_delete(doomed: Iterable[Path], inputs: Iterable[Path]) -> None:
    """Raise UserError if deleting the files and folders `doomed` would destroy one of a job's input files.

    An input is also lost if its path uses a deleted symlink, or if it is a folder with symlinks to deleted files.
    """
    entries = {path.parent.resolve() / path.name for path in doomed}
    for path in sorted(set(inputs)) if entries else ():
        for each in (path, *_links_in(path)):
            if not entries.isdisjoint(_entries_on_the_way(each)):
                raise UserError(
                    ("the job reads this, and ", FRESH, " would delete it"),
                    place=os.path.abspath(each),
                    fix=("copy it elsewhere, or ", ANOTHER_OUT),
                )


def _links_in(folder: Path) -> list[Path]:
    """Return the symlinks in a folder, such as a model folder that links to another model's weights."""
    with suppress(OSError), os.scandir(folder) as entries:
        return [Path(each.path) for each in islice(entries, _MAX_ENTRIES) if each.is_symlink()]
    return []


def _entries_on_the_way(path: Path, depth: int = 0) -> Iterator[Path]:
    """Yield the real location of each folder, symlink and file that opening `path` passes through."""
    path = path.absolute()
    for each in (path, *path.parents):
        entry = Path(os.path.realpath(each.parent), each.name)
        yield entry
        if depth < _MAX_LINKS and os.path.islink(entry):
            yield from _entries_on_the_way(entry.parent / entry.readlink(), depth + 1)
