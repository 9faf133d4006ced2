"""Helpers for traversing nested config trees."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

_Path: TypeAlias = tuple[Any, ...]


def leaves(
    tree: Mapping[Any, Any] | Sequence[Any],
    is_branch: Callable[[_Path, Any], bool] = lambda path, value: isinstance(value, dict),
    place: _Path = (),
) -> Iterator[tuple[_Path, Any]]:
    """Yield the key path and value of each leaf of a nested config, in order.

    Args:
        is_branch: Decides whether to descend into a mapping or list. By default, only dicts are entered.
        place: The key path of `tree` itself.
    """
    for key, value in tree.items() if isinstance(tree, Mapping) else enumerate(tree):
        path = (*place, key)
        if is_branch(path, value):
            yield from leaves(value, is_branch, path)
        else:
            yield path, value


def dotted(path: _Path) -> str:
    """Format a key path as `a.b.c`, the form that `--set` accepts."""
    return ".".join(map(str, path))
