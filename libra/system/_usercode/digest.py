# pyright: standard
"""Identifies users' code as it is loaded, not as its file is now.

From a class or a function, the walk follows base classes, methods, defaults, closures, and the globals and imports
that the code names. It stops at Libra, the standard library and other installed packages. File names, line numbers
and comments do not count. Data counts by its present value. Runs store these digests, so the bytes that the walk
hashes are a stored format.
"""

import dis
import hashlib
import inspect
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.util import find_spec, resolve_name
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from libra.system._moved import path_before_regrouping
from libra.system._usercode.loading import config_class
from libra.system._usercode.shadowing import PACKAGES
from libra.system._usercode.sources import is_users_file
from libra.system._usercode.values import parts_of, sorted_alike

MAIN: Final = frozenset({"__main__", "__mp_main__"})
copied_modules: Final[set[str]] = set()
"""The user's modules whose code came to this process in a pickle, and which need not be loaded here."""
_released_digests: Final[dict[str, str]] = {}
"""Releases up to 0.5 counted all functions beside any `eval`. These are their digests, by today's."""
_ATOMS: Final = (type(None), bool, int, float, complex, str, type(...), range)
_BOOKKEEPING: Final = re.compile(
    r"_abc_\w+|__(dict|weakref|module|doc|annotat\w+|dataclass_\w+|pydantic_\w+|slots|slotnames|signature"
    r"|firstlineno|static_attributes|abstractmethods)__"
)
"""Class attributes that Python or a library derives, some of them only on first use."""
_COMPUTED: Final = frozenset({"getattr", "vars", "__dict__", "getmembers", "attrgetter"})
"""With these, a function can read any member of a module."""


@dataclass(frozen=True, slots=True)
class Code:
    """What a class or a function consists of.

    modules, classes: the user's own that it uses. imported: those modules that a function imports when it runs.
    names: what the code looks up, and the classes of others that it reaches. reads: the globals that count, by
    the id of their module's dictionary.
    """

    digest: str
    modules: tuple[ModuleType, ...]
    imported: tuple[ModuleType, ...]
    classes: tuple[type[Any], ...]
    names: frozenset[str]
    reads: dict[int, dict[str, Any]]


def code_of(root: Any) -> Code:
    """Describe a class with its config class, or any other object, as this process has it."""
    code, has_closed_eval = _walked(root, opens_every_eval=False)
    if has_closed_eval and code.digest not in _released_digests:
        _released_digests[code.digest] = _walked(root, opens_every_eval=True)[0].digest
    return code


def all_digests(digest: str) -> list[str]:
    """Return a digest from `code_of`, followed by the one that releases gave the same code if that differs."""
    return list(dict.fromkeys([digest, _released_digests.get(digest, digest)]))


def _walked(root: Any, *, opens_every_eval: bool) -> tuple[Code, bool]:
    """Return the description, and whether the code calls `eval` with globals of its own."""
    inner = innermost(root)
    home = inner.__module__ if inspect.isfunction(inner) else "__main__"
    pending: list[Any] = [root]
    if isinstance(root, type):
        home = root.__module__.partition(".")[0]
        with suppress(Exception):  # Whoever loads a policy or an environment reports that.
            pending = [config_class(root), root]
    walk, digest = _Walk(home, opens_every_eval), hashlib.sha256()
    while pending or (pending := walk.unread_members()):
        item = pending.pop()
        if type(item) is bytes:
            digest.update(hashlib.sha256(item).digest())
        elif type(item) in _ATOMS:
            digest.update(f"{hex(item) if type(item) is int else item!r}\n".encode())
        else:
            parts = walk.parts(item)
            pending += [*reversed(parts), len(parts)]
    modules, imported = tuple(walk.modules.values()), tuple(walk.imported.values())
    code = Code(digest.hexdigest(), modules, imported, tuple(walk.classes), frozenset(walk.names), walk.reads)
    return code, walk.has_closed_eval


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and all that it defines."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def innermost(function: Any) -> Any:
    """Return the function behind a partial and its wrappers."""
    return inspect.unwrap(function.func if isinstance(function, partial) else function)


class _Walk:
    """Takes objects apart, each one once. home: a module or package that counts even if it is installed."""

    def __init__(self, home: str, opens_every_eval: bool) -> None:
        self._opens_every_eval = opens_every_eval
        self.has_closed_eval = False
        self._home = f"{home}."
        self._seen: dict[int, tuple[int, object]] = {}  # holds each object, so that its id stays its own
        self._texts: set[str] = set()
        self._open: dict[int, dict[str, Any]] = {}
        self._whole: set[int] = set()
        self.modules: dict[str, ModuleType] = {}
        self.imported: dict[str, ModuleType] = {}
        self.classes: list[type[Any]] = []
        self.names: set[str] = set()
        self.reads: dict[int, dict[str, Any]] = {}

    def parts(self, item: Any) -> list[Any]:
        """Return a label and what the item is made of."""
        kind = type(item)
        if kind is tuple or kind is frozenset:  # whether equal constants are shared differs between processes
            return [kind.__name__, *(item if kind is tuple else sorted_alike(item))]
        if id(item) in self._seen:
            return ["again", self._seen[id(item)][0]]
        self._seen[id(item)] = len(self._seen), item
        if kind is list or kind is set:
            return [kind.__name__, *(item if kind is list else sorted_alike(item))]
        if kind is dict:
            return ["dict", *item.items()]
        if isinstance(item, FunctionType):
            return self._function(item)
        if isinstance(item, type):
            return self._class(item)
        if isinstance(item, ModuleType):
            if self._is_own(item.__name__):
                self._open[id(vars(item))] = vars(item)
            return ["module", path_before_regrouping(item.__name__)]
        return parts_of(item, is_own=self._is_own(kind.__module__))

    def unread_members(self) -> list[Any]:
        """Return the globals that code may reach through a variable that holds their module, or by any name."""
        found: list[Any] = []
        for key, scope in self._open.items():
            for name in sorted(scope.keys() - self.reads.get(key, {}).keys()):
                is_data = key in self._whole and not isinstance(scope[name], ModuleType)
                if (is_data or name in self.names or name in self._texts) and not name.startswith("__"):
                    found.append((name, self._read(scope, name)))
        return found

    def _is_own(self, name: str) -> bool:
        """Return whether the module of this name is the user's, and note it if so."""
        module = sys.modules.get(name)
        if name in MAIN:
            return True
        if name.partition(".")[0] in PACKAGES:
            return False
        is_own = f"{name}.".startswith(self._home) or name in copied_modules or is_users_file(file_of(module))
        if is_own and module is not None:
            self.modules[name] = module
        return is_own

    def _read(self, scope: dict[str, Any], name: str) -> Any:
        self.reads.setdefault(id(scope), {})[name] = scope[name]
        return scope[name]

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
        names = sorted({name for code in codes for name in code.co_names})
        self.names.update(names)
        self._texts.update(each for code in codes for each in _texts_in(code))
        used = [part for code in codes for part in self._globals(code, function.__globals__, names)]
        return ["function", text, function.__defaults__, function.__kwdefaults__, vars(function), cells, used]

    def _globals(self, code: CodeType, scope: dict[str, Any], names: list[str]) -> Iterator[Any]:
        """Yield the globals and imports that the code uses. names: those that it may look up in a module."""
        instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
        for i, instruction in enumerate(instructions):
            name = instruction.argval
            if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                if name in scope and not name.startswith("__"):
                    yield from self._with_members(self._read(scope, name), names, set())
                elif name == "eval" and not self._opens_every_eval and _is_given_globals(instructions[i:]):
                    self.has_closed_eval = True
                elif name in ("globals", "eval"):
                    yield from self._any_of(scope)
            elif instruction.opname == "IMPORT_NAME":
                level, members = (each.argval for each in instructions[i - 2 : i])
                module = self._import("." * level + name, scope.get("__package__"))
                for member in members if module and members else ():
                    self._import(f".{member}", module and module.__name__)
                yield from self._with_members(module, names, set())
        if "import_module" in names or "__import__" in names:
            for module in filter(None, (self._import(text, None) for text in _texts_in(code))):
                yield from self._with_members(module, names, set())

    def _with_members(self, value: Any, names: list[str], visited: set[str]) -> Iterator[Any]:
        yield value
        if not isinstance(value, ModuleType) or value.__name__ in visited or not self._is_own(value.__name__):
            return
        visited.add(value.__name__)
        members = vars(value)
        for name in names:
            if name in members and not name.startswith("__"):
                yield from self._with_members(self._read(members, name), names, visited)
        if not _COMPUTED.isdisjoint(names):
            yield from self._any_of(members)

    def _any_of(self, scope: dict[str, Any]) -> list[Any]:
        """Return the functions that a computed name may call, and leave the data to `unread_members`.

        A notebook's globals hold its results too, so there only the data that the code spells out counts.
        """
        self._open[id(scope)] = scope
        if scope.get("__name__") not in MAIN:
            self._whole.add(id(scope))
        return [self._read(scope, name) for name in sorted(scope) if isinstance(scope[name], FunctionType)]

    def _import(self, name: str, package: str | None) -> ModuleType | None:
        """Return the user's module that a function imports when it runs, and None for any other."""
        try:
            name = resolve_name(name, package)
            if name not in sys.modules and not self._may_be_own(name):
                return None
            module = import_module(name)
        except Exception:  # the user's code meets that itself, if it gets there
            return None
        if name in MAIN or not self._is_own(name):
            return None
        parts = name.split(".")
        for each in (".".join(parts[: i + 1]) for i in range(len(parts))):
            self.imported[each] = sys.modules[each]
        return module

    def _may_be_own(self, name: str) -> bool:
        spec = find_spec(name.partition(".")[0])
        places = [] if spec is None else [spec.origin, *(spec.submodule_search_locations or ())]
        return f"{name}.".startswith(self._home) or any(map(is_users_file, places))


def _is_given_globals(instructions: list[dis.Instruction]) -> bool:
    """Return whether the name that the first instruction loads is called with a second argument, and no None."""
    spans = [_span(each) for each in instructions]
    calls = (i for i, each in enumerate(instructions) if each.opname == "CALL" and spans[i][0] == spans[0][0])
    end = next(calls, 0)
    if not end or spans[0][0][1] < 0 or instructions[end].argval < 2:
        return False
    inner = [span for span in spans[1:end] if span != spans[end]]
    for each, (start, stop) in zip(instructions[1:end], spans[1:end], strict=True):
        is_nested = any(
            first <= start and stop <= last and (first, last) != (start, stop) for first, last in inner
        )
        if each.opname == "LOAD_CONST" and each.argval is None and not is_nested:
            return False
    return True


def _span(instruction: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return the line and column at which an instruction's source begins and ends, with -1 for unknown ones."""
    line, end_line, column, end_column = (
        -1 if each is None else each for each in instruction.positions or ()
    )
    return (line, column), (end_line, end_column)


def _code_fields(code: CodeType) -> tuple[object, ...]:
    constants = [
        sorted_alike(each) if isinstance(each, frozenset) else each
        for each in code.co_consts
        if not isinstance(each, CodeType)
    ]
    signature = code.co_argcount, code.co_kwonlyargcount, code.co_varnames, code.co_freevars
    return code.co_code, code.co_exceptiontable, code.co_names, signature, constants


def _texts_in(code: CodeType) -> list[str]:
    return [each for each in code.co_consts if isinstance(each, str)]


def file_of(module: ModuleType | None) -> str | None:
    """Return a module's file, or the first folder of a namespace package."""
    members: dict[str, Any] = {} if module is None else vars(module)
    return members.get("__file__") or next(iter(members.get("__path__", ())), None)
