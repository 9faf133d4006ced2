"""Loads user code that is specified as `file.py:name` or `package.module:name`.

This module uses only the standard library, because the fork server that starts users' agents runs it by path,
possibly in another Python environment.
"""

import dataclasses
import importlib
import importlib.util
import inspect
import sys
import zlib
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, get_type_hints


def is_file(source: str) -> bool:
    """Return whether `source` is the path of a `.py` file rather than a module name."""
    return source.endswith(".py")


def located(name: str, folder: Path) -> str:
    """Make the path in `file.py:name` absolute, relative to `folder`. Return other names unchanged."""
    return str((folder / name).absolute()) if is_file(name.rpartition(":")[0]) else name


def module_name(source: str) -> str:
    """Return the `sys.modules` name for a file path or module name.

    A file uses its stem if that is a valid module name that no other module has. So a user's `math_verify.py` can
    still import the `math_verify` package.
    """
    if not is_file(source):
        return source
    path = Path(source).resolve()
    if path.stem.isidentifier() and path.stem != "__main__":
        try:
            spec = importlib.util.find_spec(path.stem)
            if spec is None or (spec.origin and Path(spec.origin).resolve() == path):
                return path.stem
        except ValueError:  # A loaded module without a spec already has this name.
            pass
    return f"libra_file_{zlib.crc32(bytes(path))}"


def source_of(members: dict[str, Any]) -> str:
    """Return the file path or module name by which another process can load a module, given its `__dict__`."""
    file = str(members.get("__file__"))
    return file if is_file(file) and not members.get("__package__") else members["__name__"]


def config_class(cls: type[Any]) -> type[Any] | None:
    """Return the dataclass that annotates the constructor's `config` parameter, or None.

    Errors from evaluating that annotation propagate. The others may name what only a type checker imports.
    """
    constructor = inspect.unwrap(cls.__init__)
    if sys.version_info >= (3, 14):
        import annotationlib

        hints = annotationlib.get_annotations(cls.__init__, format=annotationlib.Format.FORWARDREF)
    else:
        hints = inspect.get_annotations(cls.__init__)
    if "config" not in hints:
        return None
    only_config = SimpleNamespace(__annotations__={"config": hints["config"]})
    config = get_type_hints(only_config, getattr(constructor, "__globals__", {}))["config"]
    return config if isinstance(config, type) and dataclasses.is_dataclass(config) else None


def load_module(source: str, shadows: bool = False) -> ModuleType:
    """Import a module by name or file path, once per process, and propagate any error from its code.

    A file's folder is added to `sys.path`, so that the file can import its siblings.

    Args:
        shadows: Put that folder first on `sys.path`. Ignored if the file cannot use its stem as its module
            name.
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
