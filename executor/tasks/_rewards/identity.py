"""Identifies a reward function by its code and the values that it uses, so that a resume notices another one.

Standard library only, because the reward's process runs it by path. Comments, line numbers and the code of
installed packages do not count.
"""

import contextlib
import functools
import hashlib
import inspect
import itertools
import re
import sys
from collections.abc import Callable, Iterator
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

_MAX_VALUES = 100_000


def identity(function: Callable[..., Any]) -> tuple[str, str]:
    """Return the function's digest, and the file and line of its definition if they are known."""
    inner: Any = inspect.unwrap(getattr(function, "func", function))
    code = getattr(inner, "__code__", None) or getattr(type(inner).__call__, "__code__", None)
    words = itertools.islice(_words(function, getattr(inner, "__module__", None)), _MAX_VALUES)
    digest = hashlib.sha256("\n".join(words).encode(errors="replace")).hexdigest()
    return digest, f"{code.co_filename}:{code.co_firstlineno}" if code else ""


def _words(root: Any, home: str | None) -> Iterator[str]:
    waiting, seen = [root], dict[int, Any]()
    while waiting:
        value = waiting.pop()
        if isinstance(value, str | bytes | int | float | re.Pattern | None):
            yield repr(value)
        elif id(value) not in seen:
            seen[id(value)] = value
            yield value.__name__ if isinstance(value, FunctionType | type) else type(value).__name__
            waiting += _parts(value, home)


def _parts(value: Any, home: str | None) -> list[Any]:
    if isinstance(value, dict):
        return list(value.items())
    if isinstance(value, list | tuple):
        return list(value)
    if isinstance(value, set | frozenset):
        return sorted(repr(each) for each in value if isinstance(each, str | int | float))
    if isinstance(value, CodeType):
        return [value.co_code, value.co_names, value.co_consts]
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, FunctionType) and _is_own(value.__module__, home):
        used = [value.__globals__[name] for name in _names(value.__code__) if name in value.__globals__]
        for module in [
            each for each in used if isinstance(each, ModuleType) and _is_own(each.__name__, home)
        ]:
            used += [vars(module).get(name) for name in _names(value.__code__)]
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # It is empty.
                used.append(cell.cell_contents)
        return [
            value.__code__,
            value.__defaults__,
            value.__kwdefaults__,
            *used,
            vars(value).get("__wrapped__"),
        ]
    if _is_own(type(value).__module__, home):
        methods = sorted((name, each) for name, each in vars(type(value)).items() if inspect.isfunction(each))
        return [getattr(value, "__dict__", None), methods]
    return []


def _is_own(module: str, home: str | None) -> bool:
    """Return whether a module is the function's own, or another file of the user."""
    file = getattr(sys.modules.get(module), "__file__", None)
    is_installed = not file or "-packages/" in file or module.partition(".")[0] in sys.stdlib_module_names
    return module == home or not is_installed


def _names(code: CodeType) -> list[str]:
    inner = (name for each in code.co_consts if isinstance(each, CodeType) for name in _names(each))
    return [*code.co_names, *inner]
