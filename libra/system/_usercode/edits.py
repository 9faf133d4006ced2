"""Notices that the user's modules were edited after Python loaded them, as happens beside a notebook."""

import ast
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source, resolve_name
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

_LIBRA: Final = tuple(Path(__file__).resolve().parents[3] / name for name in ("libra", "sim", "executor"))


@dataclass(frozen=True, slots=True)
class _Loaded:
    """spec: replaced by every import and reload. source: None if the file was edited before it was first seen."""

    spec: object
    file: Path
    source: bytes | None
    imports: frozenset[str]


_loaded: dict[str, _Loaded] = {}


@cache
def is_users_file(file: str | None) -> bool:
    """Return whether a file belongs neither to Python, nor to an installed package, nor to Libra."""
    if file is None or file in ("built-in", "frozen"):
        return False
    path = Path(file).resolve()
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return not is_installed and not any(map(path.is_relative_to, (_stdlib(), *_LIBRA)))


def remember(name: str) -> None:
    """Note the source of a loaded module, and of the user's modules that it imports."""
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
    if _is_known(name):
        return
    source = _read(Path(file))
    imports = frozenset(_imports(source or b"", module.__package__))
    _loaded[name] = _Loaded(
        module.__spec__, Path(file), source if _is_source(source, module) else None, imports
    )
    for each in imports:
        remember(each)


def edited_files(names: Iterable[str]) -> list[Path]:
    """Return the edited files among those of these modules and of the modules that they import."""
    known = (_loaded[name] for name in sorted(with_imports(names)))
    return [each.file for each in known if _read(each.file) not in (each.source, None)]


def with_imports(names: Iterable[str]) -> set[str]:
    """Return those of these modules that are remembered, and all remembered ones that they import."""
    found: set[str] = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        if name not in found and _is_known(name):
            found.add(name)
            pending += _loaded[name].imports
    return found


def unload_edited(keep: Iterable[str] = ()) -> list[Path]:
    """Make Python import anew each edited module and those that import it. Returns the edited files.

    keep: modules that stay as they are, with their imports.
    """
    stale = {name: edited_files([name]) for name in _loaded.keys() - with_imports(keep)}
    for name in filter(stale.__getitem__, stale):
        module = sys.modules.pop(name)
        package, _, child = name.rpartition(".")
        if getattr(sys.modules.get(package), child, None) is module:
            delattr(sys.modules[package], child)  # `from package import child` would find it there
        with suppress(
            OSError
        ):  # Bytecode is taken for current after an edit of equal size in the same second.
            Path(cache_from_source(str(_loaded[name].file))).unlink()
    return sorted({file for files in stale.values() for file in files})


def _is_known(name: str) -> bool:
    return name in _loaded and name in sys.modules and sys.modules[name].__spec__ is _loaded[name].spec


@cache
def _stdlib() -> Path:
    return Path(sysconfig.get_path("stdlib")).resolve()


def _read(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except OSError:
        return None


def _imports(source: bytes, package: str | None) -> Iterator[str]:
    """Yield the names of all modules that the source may import."""
    with suppress(SyntaxError, ValueError, ImportError):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                base = resolve_name("." * node.level + (node.module or ""), package)
                yield from (base, *(f"{base}.{alias.name}" for alias in node.names))


def _is_source(source: bytes | None, module: ModuleType) -> bool:
    """Return whether the source has the module's functions and methods as they are loaded."""
    if source is None or type(module.__loader__) is not SourceFileLoader:  # Another loader may rewrite them.
        return True
    try:
        compiled = set(nested_code(compile(source, str(module.__file__), "exec", dont_inherit=True)))
    except (SyntaxError, ValueError):
        return False
    values: list[Any] = list(vars(module).values())
    values += [member for each in values if isinstance(each, type) for member in vars(each).values()]
    codes = (each.__code__ for each in values if isinstance(each, FunctionType))
    return all(code in compiled for code in codes if code.co_filename == module.__file__)


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and all that it defines."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)
