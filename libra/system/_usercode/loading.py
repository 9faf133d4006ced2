"""Loads users' code, which every role names as `file.py:name` or `package.module:name`.

Standard library only, because the agents' fork server runs it by path, possibly in another environment.
"""

import dataclasses
import importlib
import importlib.util
import sys
import zlib
from pathlib import Path
from types import ModuleType
from typing import Any, get_type_hints


def is_file(source: str) -> bool:
    """Return whether the part of a name before its colon is a file, not a module."""
    return source.endswith(".py")


def located(name: str, folder: Path) -> str:
    """Return a name with its file, if it has one, as an absolute path."""
    return str((folder / name).absolute()) if is_file(name.rpartition(":")[0]) else name


def module_name(source: str) -> str:
    """Return the name under which a source is loaded.

    A file keeps its own name unless another module has it: a `math_verify.py` wants to import `math_verify`.
    """
    if not is_file(source):
        return source
    path = Path(source).resolve()
    if path.stem.isidentifier() and path.stem != "__main__":
        try:
            spec = importlib.util.find_spec(path.stem)
            if spec is None or (spec.origin and Path(spec.origin).resolve() == path):
                return path.stem
        except ValueError:  # A module without a spec has that name.
            pass
    return f"libra_file_{zlib.crc32(bytes(path))}"


def source_of(members: dict[str, Any]) -> str:
    """Return what `load_module` needs to load the module with these members in another process."""
    file = str(members.get("__file__"))
    return file if is_file(file) and not members.get("__package__") else members["__name__"]


def config_class(cls: type[Any]) -> type[Any] | None:
    """Return the dataclass that a constructor declares for `config`. Raises whatever text annotations raise."""
    config = get_type_hints(cls.__init__).get("config")
    return config if isinstance(config, type) and dataclasses.is_dataclass(config) else None


def load_module(source: str, shadows: bool = False) -> ModuleType:
    """Import a module or run a file, once in a process. Raises whatever its code raises.

    A file can import its neighbours. shadows: they come before installed packages, if the file keeps its own name.
    """
    name = module_name(source)
    if not is_file(source) or name in sys.modules:
        return importlib.import_module(name)
    path = Path(source).resolve()
    if shadows and name == path.stem:
        sys.path.insert(0, str(path.parent))
    elif str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module
