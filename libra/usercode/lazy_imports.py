"""Resolves the lazy imports of Python 3.15, so that code has the same globals before and after their first use."""

import pkgutil
import sys
import types
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final

LAZY_IMPORT: Final[Any] = getattr(types, "LazyImportType", ())
"""The class of a lazy import that is not resolved yet, for `isinstance`."""


@dataclass(frozen=True)
class FailedImport:
    """A proxy for a lazy import that fails in this process, as when only the cluster has that library.

    Like the lazy import, it tries again when it is used.

    Attributes:
        target: The dotted name of the module, or of its member.
        binds_package: Whether the variable is the top-level package, as after `lazy import a.b`.
    """

    target: str
    binds_package: bool

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__version__":
            raise AttributeError(name)
        return getattr(_imported(self.target, self.binds_package), name)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return _imported(self.target, self.binds_package)(*arguments, **keywords)

    def __reduce__(self) -> tuple[Any, ...]:
        return imported_if_possible, (self.target, self.binds_package)


def global_value(scope: dict[str, Any], name: str) -> Any:
    """Return the value that code gets when it reads the global variable `name`."""
    value = scope[name]
    if not isinstance(value, LAZY_IMPORT):
        return value
    try:
        return value.resolve()
    except Exception:  # The user's code gets this error itself if it uses the name.
        target = repr(value).split("'")[1]
        return FailedImport(target, name == target.partition(".")[0])


def submodules_of(value: object, names: Collection[str]) -> Iterator[ModuleType]:
    """Yield the submodules of a package that code with these attribute `names` can reach, loading lazy ones."""
    if not isinstance(value, ModuleType) or "__path__" not in vars(value):
        return
    pending: list[str] = list(getattr(sys, "lazy_modules", ()))
    for name in names:
        path = f"{value.__name__}.{name}"
        if path not in sys.modules and any(f"{each}.".startswith(f"{path}.") for each in pending):
            with suppress(Exception):  # The user's code gets this error itself if it uses the name.
                getattr(value, name)
        if module := sys.modules.get(path):
            yield module
            yield from submodules_of(module, names)


def imported_if_possible(target: str, binds_package: bool) -> Any:
    """Return what a lazy import gives, or a `FailedImport`. Pickles refer to this function by name."""
    try:
        return _imported(target, binds_package)
    except Exception:  # The user's code gets this error itself if it uses the name.
        return FailedImport(target, binds_package)


def _imported(target: str, binds_package: bool) -> Any:
    found = pkgutil.resolve_name(target)
    return sys.modules[target.partition(".")[0]] if binds_package else found
