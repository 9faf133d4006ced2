"""Walks a tree of config keys."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

_Path: TypeAlias = tuple[Any, ...]


def leaves(
    tree: Mapping[Any, Any] | Sequence[Any],
    is_branch: Callable[[_Path, Any], bool] = lambda path, value: isinstance(value, dict),
    place: _Path = (),
) -> Iterator[tuple[_Path, Any]]:
    """Yield the key path and the value of each leaf, in the tree's order. place: the key path of `tree` itself.

    is_branch: whether to descend into the mapping or list at a path. By default, every dict is a branch.
    """
    for key, value in tree.items() if isinstance(tree, Mapping) else enumerate(tree):
        path = (*place, key)
        if is_branch(path, value):
            yield from leaves(value, is_branch, path)
        else:
            yield path, value


def dotted(path: _Path) -> str:
    """Return a key path as `--set` takes it."""
    return ".".join(map(str, path))
