"""Detects user modules that were edited after import, as is common when working in a notebook."""

import linecache
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source, decode_source, resolve_name
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, cast

from libra.core.errors import warn_caller
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.usercode.bytecode import nested_code
from libra.usercode.digest import code_of
from libra.usercode.function_source import keep_text
from libra.usercode.sources import imports_in, is_users_file


@dataclass(frozen=True, slots=True)
class _Loaded:
    """The state of a user module when it was first tracked.

    Attributes:
        spec: The module's `__spec__`, which every import or reload replaces.
        source: The file's content, or None if it had already been edited.
    """

    spec: object
    file: Path
    source: bytes | None
    imports: frozenset[str]


_loaded: dict[str, _Loaded] = {}


def reload_edited(*arguments: object) -> None:
    """Unload edited user modules, so that their next import reads the new source.

    Args:
        arguments: The arguments of a Libra API call. A class among them cannot be reloaded, so its modules
            stay loaded and edits to them only cause a warning.
    """
    held: set[str] = set()
    for cls in dict.fromkeys(_classes(arguments, 0)):
        modules = [module.__name__ for module in code_of(cls).modules]
        for name in modules:
            remember(name)
        held.update(modules)
        for file in edited_files(modules):
            warn_caller(
                f"{file} was edited, but {cls.__name__} runs as Python loaded it; reload that module with "
                "importlib.reload and import from it again, or name the policy as file.py:Class"
            )
    for file in unload_edited(held):
        linecache.checkcache(str(file))
        say([Finding.note("reloaded", f"{file} was edited, and is loaded again")])


def remember(name: str) -> None:
    """Record the source of a loaded user module and its user imports, to detect later edits."""
    module = sys.modules.get(name)
    file: str | None = getattr(module, "__file__", None)
    if (
        module is None
        or name == "__main__"
        or not file
        or not file.endswith(".py")
        or not is_users_file(file)
    ):
        return
    if _is_tracked(name):
        return
    source = _read(Path(file))
    with suppress(SyntaxError, ValueError):
        keep_text(file, decode_source(source or b""))
    imports = frozenset(_imports(source or b"", module.__package__))
    _loaded[name] = _Loaded(
        module.__spec__, Path(file), source if _matches_loaded_code(source, module) else None, imports
    )
    for each in imports:
        remember(each)


def edited_files(names: Iterable[str]) -> list[Path]:
    """Return the files of these modules and their imports that were edited after loading."""
    known = (_loaded[name] for name in sorted(with_imports(names)))
    return [each.file for each in known if _read(each.file) not in (each.source, None)]


def with_imports(names: Iterable[str]) -> set[str]:
    """Return these modules and their transitive imports, limited to modules tracked for edits."""
    found: set[str] = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        if name not in found and _is_tracked(name):
            found.add(name)
            pending += _loaded[name].imports
    return found


def unload_edited(keep: Iterable[str] = ()) -> list[Path]:
    """Remove edited modules and their importers from `sys.modules`, and return the edited files.

    Args:
        keep: Modules to leave loaded, together with their imports.
    """
    stale = {name: edited_files([name]) for name in _loaded.keys() - with_imports(keep)}
    for name in filter(stale.__getitem__, stale):
        module = sys.modules.pop(name)
        package, _, child = name.rpartition(".")
        if getattr(sys.modules.get(package), child, None) is module:
            # Otherwise `from package import child` would return the old module.
            delattr(sys.modules[package], child)
        # Delete the cached bytecode, which looks current after a same-size edit within the same second.
        with suppress(OSError):
            Path(cache_from_source(str(_loaded[name].file))).unlink()
    return sorted({file for files in stale.values() for file in files})


def _is_tracked(name: str) -> bool:
    return name in _loaded and name in sys.modules and sys.modules[name].__spec__ is _loaded[name].spec


def _classes(value: object, depth: int) -> Iterator[type[Any]]:
    """Yield the classes in nested mappings and sequences, with a depth limit to guard against cycles."""
    if isinstance(value, type):
        yield value
    elif depth < 8 and isinstance(value, (Mapping, list, tuple)):
        for item in cast(Any, value.values() if isinstance(value, Mapping) else value):
            yield from _classes(item, depth + 1)


def _read(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except OSError:
        return None


def _imports(source: bytes, package: str | None) -> Iterator[str]:
    """Yield the absolute names of all modules that the source may import."""
    for level, name in imports_in(source):
        with suppress(ImportError):
            yield resolve_name("." * level + name, package)


def _matches_loaded_code(source: bytes | None, module: ModuleType) -> bool:
    """Return whether compiling `source` reproduces the module's loaded functions and methods."""
    # Other loaders may rewrite the code, so it cannot be compared.
    if source is None or type(module.__loader__) is not SourceFileLoader:
        return True
    try:
        compiled = set(nested_code(compile(source, str(module.__file__), "exec", dont_inherit=True)))
    except (SyntaxError, ValueError):
        return False
    values: list[Any] = list(vars(module).values())
    values += [member for each in values if isinstance(each, type) for member in vars(each).values()]
    codes = (each.__code__ for each in values if isinstance(each, FunctionType))
    return all(code in compiled for code in codes if code.co_filename == module.__file__)
