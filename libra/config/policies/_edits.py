"""Makes a call from Python use the user's policy files as they are now."""

import linecache
import sys
import warnings
from collections.abc import Iterator, Mapping
from typing import Any, cast

from libra.config.policies.code import policy_code
from libra.core.errors import ResultWarning
from libra.policies.registry import PolicyEntry
from libra.system._usercode.edits import edited_files, remember, unload_edited


def reload_edited(*arguments: object) -> None:
    """Have edited files loaded again, but warn of those behind a class in the arguments, which stays as it is."""
    held: set[str] = set()
    for cls in dict.fromkeys(_classes(arguments, 0)):
        modules = [module.__name__ for module in policy_code(PolicyEntry("", "routing", cls, cls)).modules]
        for name in modules:
            remember(name)
        held.update(modules)
        for file in edited_files(modules):
            warnings.warn(
                f"{file} was edited, but {cls.__name__} runs as Python loaded it; reload that module with "
                "importlib.reload and import from it again, or name the policy as file.py:Class",
                ResultWarning,
                stacklevel=3,
            )
    for file in unload_edited(held):
        linecache.checkcache(str(file))
        sys.stderr.write(f"note: {file} was edited, and is loaded again\n")


def _classes(value: object, depth: int) -> Iterator[type[Any]]:
    """Yield the classes in nested mappings and sequences. The depth is limited, because these may hold themselves."""
    if isinstance(value, type):
        yield value
    elif depth < 8 and isinstance(value, (Mapping, list, tuple)):
        for item in cast(Any, value.values() if isinstance(value, Mapping) else value):
            yield from _classes(item, depth + 1)
