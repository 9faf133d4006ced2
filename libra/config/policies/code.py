"""Hashes the code of a user's policy as it is loaded, not as its file is now.

Starting from the class, the walk follows base classes, methods, defaults, closures, and the globals and imports that
the code names. It stops at Libra, the standard library and installed packages other than the policy's own. File
names, line numbers and comments do not count. Data counts by its present value.
"""

import dis
import hashlib
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from importlib import import_module
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, cast

from libra.policies.registry import PolicyEntry
from libra.system._moved import path_before_regrouping
from libra.system._usercode.edits import is_users_file, nested_code

_LIBRA: Final = frozenset({"libra", "sim", "executor"})
_MAIN: Final = frozenset({"__main__", "__mp_main__"})
_ATOMS: Final = (type(None), bool, int, float, complex, str, type(...), range)
_BOOKKEEPING: Final = re.compile(
    r"_abc_\w+|__(dict|weakref|module|doc|annotat\w+|dataclass_\w+|pydantic_\w+|slots|slotnames|signature"
    r"|firstlineno|static_attributes|abstractmethods)__"
)
"""Class attributes that Python or a library derives, some of them only on first use."""
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")


@dataclass(frozen=True, slots=True)
class PolicyCode:
    """digest: of code and data. code_digest: of the code alone. modules, classes: the user's own that it uses.
    names: what its code looks up, and the classes of others that it reaches."""

    digest: str
    code_digest: str
    modules: tuple[ModuleType, ...]
    classes: tuple[type[Any], ...]
    names: frozenset[str] = frozenset()

    @property
    def source_digest(self) -> str:
        """SHA-256 of the modules' files as they are now."""
        files = [Path(file) for module in self.modules if (file := _file_of(module))]
        digests = sorted(hashlib.sha256(file.read_bytes()).digest() for file in files if file.is_file())
        return hashlib.sha256(b"".join(digests)).hexdigest()


def policy_code(entry: PolicyEntry, copied: Iterable[str] = ()) -> PolicyCode:
    """Describe what the policy and its config class consist of in this process.

    copied: the user's modules whose code came in a pickle, and which need not be loaded here.
    """
    walk = _Walk(entry.policy.__module__.partition(".")[0], frozenset(copied))
    digest = hashlib.sha256()
    pending: list[Any] = [entry.config, entry.policy]
    while pending:
        item = pending.pop()
        if type(item) is bytes:
            digest.update(hashlib.sha256(item).digest())
        elif type(item) in _ATOMS:
            digest.update(f"{hex(item) if type(item) is int else item!r}\n".encode())
        else:
            parts = walk.parts(item)
            pending += [*reversed(parts), len(parts)]
    code_digest = hashlib.sha256("".join(sorted(walk.codes)).encode()).hexdigest()
    modules, classes = tuple(walk.modules.values()), tuple(walk.classes)
    return PolicyCode(digest.hexdigest(), code_digest, modules, classes, frozenset(walk.names))


class _Walk:
    """Takes objects apart, each one once. package: the policy's top-level one, which counts even if installed."""

    def __init__(self, package: str, copied: frozenset[str]) -> None:
        self._package, self._copied = package, copied
        self._seen: dict[int, tuple[int, object]] = {}  # holds each object, so that its id stays its own
        self.modules: dict[str, ModuleType] = {}
        self.classes: list[type[Any]] = []
        self.codes: set[str] = set()
        self.names: set[str] = set()

    def parts(self, item: Any) -> list[Any]:
        """Return a label and what the item is made of."""
        kind = cast("type[Any]", type(item))
        if kind is tuple or kind is frozenset:  # whether equal constants are shared differs between processes
            return [kind.__name__, *(item if kind is tuple else _sorted(item))]
        if id(item) in self._seen:
            return ["again", self._seen[id(item)][0]]
        self._seen[id(item)] = len(self._seen), item
        if kind is list or kind is set:
            return [kind.__name__, *(item if kind is list else _sorted(item))]
        if kind is dict:
            return ["dict", *item.items()]
        if isinstance(item, FunctionType):
            return self._function(item)
        if isinstance(item, type):
            return self._class(cast("type[Any]", item))
        if isinstance(item, ModuleType):
            return ["module", path_before_regrouping(item.__name__)]
        return _instance(item)

    def _is_own(self, name: str) -> bool:
        """Whether the module of this name is the user's; notes it if so."""
        module, package = sys.modules.get(name), name.partition(".")[0]
        if name in _MAIN or name in self._copied:
            return True
        if package in _LIBRA or (package != self._package and not is_users_file(_file_of(module))):
            return False
        if module is not None:
            self.modules[name] = module
        return True

    def _class(self, cls: type[Any]) -> list[Any]:
        if not self._is_own(cls.__module__):
            self.names.update(base.__name__ for base in cls.__mro__)
            return ["class", path_before_regrouping(cls.__module__), cls.__qualname__]
        self.classes.append(cls)
        members = {name: value for name, value in vars(cls).items() if not _BOOKKEEPING.fullmatch(name)}
        return ["class", cls.__name__, cls.__bases__, *sorted(members.items())]

    def _function(self, function: FunctionType) -> list[Any]:
        cells: list[Any] = []
        for cell in function.__closure__ or ():
            try:
                cells.append(cell.cell_contents)
            except ValueError:  # not assigned yet
                cells.append(None)
        if not self._is_own(function.__globals__.get("__name__", "__main__")):  # it may wrap the user's
            return ["function", function.__code__.co_qualname, *cells]
        codes = list(nested_code(function.__code__))
        text = repr([_code_fields(code) for code in codes])
        self.codes.add(text)
        names = sorted({name for code in codes for name in code.co_names})
        self.names.update(names)
        used = [part for code in codes for part in self._globals(code, function.__globals__, names)]
        return ["function", text, function.__defaults__, function.__kwdefaults__, vars(function), cells, used]

    def _globals(self, code: CodeType, scope: dict[str, Any], names: list[str]) -> Iterator[Any]:
        """Yield the globals and imports that the code uses. names: those that it may look up in a module."""
        instructions = list(dis.get_instructions(code))
        for i, instruction in enumerate(instructions):
            name = instruction.argval
            if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                if name in scope and not name.startswith("__"):
                    yield from self._with_members(scope[name], names, set())
                elif name in ("globals", "eval"):
                    yield from _functions_in(scope)
            elif instruction.opname == "IMPORT_NAME":
                level = [each.argval for each in instructions[:i] if each.opname != "EXTENDED_ARG"][-2]
                module = self._imported("." * level + name, scope.get("__package__"))
                yield from self._with_members(module, names, set())

    def _with_members(self, value: Any, names: list[str], visited: set[str]) -> Iterator[Any]:
        yield value
        if not isinstance(value, ModuleType) or value.__name__ in visited or not self._is_own(value.__name__):
            return
        visited.add(value.__name__)
        members = vars(value)
        for name in names:
            if name in members and not name.startswith("__"):
                yield from self._with_members(members[name], names, visited)
        if "getattr" in names:
            yield from _functions_in(members)

    def _imported(self, name: str, package: str | None) -> ModuleType | None:
        """Return the user's module that a function imports when it runs, and None for any other."""
        try:
            name = resolve_name(name, package)
            top = name.partition(".")[0]
            spec = None if top in _LIBRA | _MAIN else find_spec(top)
            places = [] if spec is None else [spec.origin, *(spec.submodule_search_locations or ())]
            return import_module(name) if top == self._package or any(map(is_users_file, places)) else None
        except Exception:  # the policy meets that itself, if it gets there
            return None


def _instance(item: Any) -> list[Any]:
    """An object counts as what a pickle of it would hold, or else as its type."""
    if isinstance(item, property):
        return ["property", item.fget, item.fset]
    if isinstance(item, cached_property):
        return ["property", cast(Any, item).func]
    kind = cast("type[Any]", type(item))
    try:
        if callable(wrapped := getattr(item, "__wrapped__", None)):  # a static or class method, or a cache
            return ["wrapper", kind, wrapped]
        reduced = item.__reduce_ex__(4)
        if isinstance(reduced, str):
            return ["global", reduced]
        return [
            "object",
            *(tuple(cast(Any, each)) if isinstance(each, Iterator) else each for each in reduced),
        ]
    except Exception:  # any class may refuse in its own way
        if isinstance(item, Mapping):
            return ["mapping", kind, *cast("Mapping[Any, Any]", item).items()]
        return ["opaque", kind]


def _code_fields(code: CodeType) -> tuple[object, ...]:
    constants = [
        _sorted(cast("frozenset[Any]", each)) if isinstance(each, frozenset) else each
        for each in code.co_consts
        if not isinstance(each, CodeType)
    ]
    signature = code.co_argcount, code.co_kwonlyargcount, code.co_varnames, code.co_freevars
    return code.co_code, code.co_exceptiontable, code.co_names, signature, constants


def _functions_in(scope: dict[str, Any]) -> list[Any]:
    """Return what a lookup by a computed name may call."""
    return [value for _, value in sorted(scope.items()) if isinstance(value, FunctionType)]


def _sorted(items: Iterable[Any]) -> list[Any]:
    return sorted(items, key=lambda item: _ADDRESS.sub("", repr(item)))


def _file_of(module: ModuleType | None) -> str | None:
    """Return a module's file, or the first folder of a namespace package."""
    members: dict[str, Any] = {} if module is None else vars(module)
    return members.get("__file__") or next(iter(members.get("__path__", ())), None)
