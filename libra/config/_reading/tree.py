"""A tree of settings that remembers the origin of every value."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias, cast

from libra.config._reading.origin import Origin, typed
from libra.core.errors import UserError
from libra.system.bounded_yaml import MAX_DEPTH

KeyPath: TypeAlias = tuple[str | int, ...]
Tree: TypeAlias = dict[str, Any]


@dataclass(slots=True)
class Document:
    """A merged tree. `origins` maps the path of each mapping entry to `file:line` or the override's name.

    source: the file, for what no line of it is to blame for (a key that is missing). policies: classes to use
    instead of importing them, as `PolicyEntry` by role and kind. stored: a run wrote it with every value, so
    nothing is chosen for it, and the files that it names may be gone.
    """

    tree: Tree = field(default_factory=dict[str, Any])
    origins: dict[KeyPath, str] = field(default_factory=dict[KeyPath, str])
    directory: Path = field(default_factory=Path)
    source: str = "the experiment"
    policies: Mapping[tuple[str, str], Any] = field(default_factory=dict[tuple[str, str], Any])
    stored: bool = False

    def origin(self, path: KeyPath) -> Origin:
        """Where the value at `path`, or the nearest part of the tree that holds it, came from."""
        for end in range(len(path), 0, -1):
            found = self.origins.get(path[:end])
            if found is not None:
                return typed(found)
        return typed(self.source)

    def folder_of(self, path: KeyPath) -> Path:
        """What a relative file name at `path` is relative to: the folder of the file that gives it.

        A variable's is relative to the current folder. So is that of `--set` or `set=`, unless only the experiment's
        folder has such a file.
        """
        folders = self._folders(path)
        return folders[0] if len(folders) == 1 else next(iter(self.folders_with_file(path)), folders[0])

    def folders_with_file(self, path: KeyPath) -> list[Path]:
        """Return those of the folders of the value at `path` that have the file which it names."""
        name = _file_name(self.tree, path)
        return [folder for folder in self._folders(path) if name and os.path.exists(folder / name)]

    def _folders(self, path: KeyPath) -> list[Path]:
        return list(dict.fromkeys(each or self.directory for each in self.origin(path).folders))

    def copy(self) -> "Document":
        """An independent copy."""
        return Document(
            copied(self.tree), dict(self.origins), self.directory, self.source, self.policies, self.stored
        )

    def replace(self, dotted: str, value: Any, origin: str) -> None:
        """Set the value at `a.b.c`, replacing what was there, mappings included; None drops a section."""
        path = tuple(split_key(dotted, origin))
        node = self.tree
        for i, key in enumerate(path[:-1]):
            child: Any = node.setdefault(key, {})
            if not isinstance(child, dict):
                place = ".".join(path[: i + 1])
                raise UserError(
                    f"{place} is a value, not a section; set {place} itself", place=origin, key=dotted
                )
            node = cast(Tree, child)
        _put(node, path[-1], value)
        self.claim(path, origin)

    def claim(self, path: KeyPath, origin: str) -> None:
        """Note that all that stands at `path`, or is missing there, comes from `origin`."""
        for known in [p for p in self.origins if p[: len(path)] == path]:
            del self.origins[known]
        self.origins[path] = origin

    def section(self, path: KeyPath) -> "Document":
        """The mapping at `path` as a document of its own, whose values keep their origins; empty where none is."""
        node: Any = self.tree
        for key in path:
            node = cast(Tree, node).get(str(key)) if isinstance(node, dict) else None
        origins = {p[len(path) :]: origin for p, origin in self.origins.items() if p[: len(path)] == path}
        tree = cast(Tree, copied(node)) if isinstance(node, dict) else {}
        return Document(tree, origins, self.directory, self.origin(path), stored=self.stored)

    def merge(self, child: "Document") -> None:
        """Take in what `child` gives, as from a file that has this one as its `base_config`."""
        dropped = _merge(self.tree, child.tree, ())
        for path in _paths(child.tree, ()):
            self.origins[path] = child.origin(path)
        for path in dropped:
            self.claim(path, child.origin(path))


def _file_name(tree: Tree, path: KeyPath) -> str:
    """Return the file that the value at `path` may name: of a list the first, and of `file.py:Name` the file."""
    value: Any = tree
    for key in path:
        if isinstance(value, dict):
            value = cast(Tree, value).get(str(key))
        elif isinstance(value, list) and isinstance(key, int):
            value = cast(list[Any], value)[key] if key < len(cast(list[Any], value)) else None
    if isinstance(value, list):
        value = next(iter(cast(list[Any], value)), None)
    if not isinstance(value, str):
        return ""
    return value.rpartition(":")[0] if ".py:" in value else value


def _merge(base: Tree, child: Tree, place: KeyPath) -> list[KeyPath]:
    """Merge `child`, which stands at `place`, into `base`; the sections of the base that it drops."""
    dropped: list[KeyPath] = []
    for key, value in child.items():
        below = base.get(key)
        if isinstance(below, dict) and isinstance(value, dict):
            dropped += _merge(below, value, (*place, key))  # type: ignore[arg-type]
        elif not _put(base, key, value):
            dropped.append((*place, key))
    return dropped


def _paths(value: Any, place: KeyPath) -> Iterable[KeyPath]:
    """Of every entry of a mapping or list, at any depth."""
    entries: Iterable[tuple[str | int, Any]] = ()
    if isinstance(value, dict):
        entries = cast(Tree, value).items()
    elif isinstance(value, list):
        entries = enumerate(cast(list[Any], value))
    for key, item in entries:
        yield (*place, key)
        yield from _paths(item, (*place, key))


def _put(tree: Tree, key: str, value: Any) -> bool:
    """Set a key, or drop it where that is what the value means; whether the key is there now."""
    if value is None and isinstance(tree.get(key), (dict, list)):
        del tree[key]
        return False
    tree[key] = value
    return True


def copied(value: Any) -> Any:
    """Return a copy of a value's mappings and lists."""
    if isinstance(value, dict):
        return {key: copied(item) for key, item in value.items()}  # type: ignore[misc]
    if isinstance(value, list):
        return [copied(item) for item in value]  # type: ignore[misc]
    return value


def split_key(dotted: str, origin: str) -> list[str]:
    """Return the parts of a key path. Raises UserError."""
    keys = dotted.split(".")
    if not all(keys):
        raise UserError(f"{dotted!r} is not a key path such as a.b.c", place=origin)
    if len(keys) > MAX_DEPTH:
        raise UserError(f"the key path has {len(keys)} parts; the limit is {MAX_DEPTH}", place=origin[:80])
    return keys
