# pyright: standard
"""Hashes user code as it is loaded in memory, in the same way on every version of Python.

Starting from a class or function, the traversal follows base classes, methods, defaults, closures, and
referenced globals and imports. It stops at Libra, the standard library and other installed packages. A function
counts by its syntax tree, and data by its current value. Only code without source counts by its bytecode, and the
hash then names the version of Python.

Runs store these digests, so the hashed bytes must not change. Libra's own classes are therefore hashed by name,
wherever they are defined (`libra.migrations.hashes`).
"""

import hashlib
import inspect
import re
import sys
import typing
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.util import find_spec, resolve_name
from types import CodeType, FunctionType, ModuleType, UnionType
from typing import Any, Final

from libra.migrations.hashes import FROM_BYTECODE, FROM_SOURCE, class_label, module_label
from libra.usercode.bytecode import Usage, behaviour_of, sorted_alike, usage_of
from libra.usercode.declarations import declaration_of
from libra.usercode.function_source import hash_of, source_of_function
from libra.usercode.lazy_imports import global_value, submodules_of
from libra.usercode.loading import config_class
from libra.usercode.portable import MAIN, by_arguments, closure_of, is_importable
from libra.usercode.shadowing import PACKAGES
from libra.usercode.sources import is_users_file
from libra.usercode.syntax import literal
from libra.usercode.values import parts_of, reduced_parts

copied_modules: Final[set[str]] = set()
"""The names of user modules that this process received in a pickle, and so need not import."""
_ATOMS: Final = (type(None), bool, int, float, complex, str, type(...), range)
_UNHASHED_MEMBERS: Final = re.compile(
    r"__(doc|pydantic_\w+|signature|abstractmethods|orig_bases|parameters|type_params|\w+_keys"
    r"|protocol_attrs|non_callable_proto_members)__"
)
"""Class attributes that describe a class, or that Python or a library derives from its other parts."""
_COPIED_BY_WRAPS: Final = frozenset(
    {"__annotate__", "__annotations__", "__doc__", "__module__", "__type_params__"}
)
"""The attributes that `functools.wraps` gives a wrapper, which differ between versions of Python."""
_DYNAMIC_ACCESS_NAMES: Final = frozenset({"getattr", "vars", "__dict__", "getmembers", "attrgetter"})
"""Names that let a function access any member of a module dynamically."""


@dataclass(frozen=True, slots=True)
class Code:
    """The hash and the dependencies of a user's class or function.

    Attributes:
        modules: The user modules that the code uses.
        imported: The user modules imported inside function bodies.
        classes: The user classes that the code uses.
        names: The global and attribute names in the code, plus the names of the library classes it uses.
        reads: The global variables included in the hash, grouped by the `id` of their module's `__dict__`.
        externals: The (module, name) of what the code uses of libraries. A whole module has an empty name.
    """

    digest: str
    modules: tuple[ModuleType, ...]
    imported: tuple[ModuleType, ...]
    classes: tuple[type[Any], ...]
    names: frozenset[str]
    reads: dict[int, dict[str, Any]]
    externals: frozenset[tuple[str, str]]


def code_of(root: Any) -> Code:
    """Compute the hash and dependencies of a loaded object, including a class's `config` dataclass."""
    walk = Walk(root)
    digest = walk.hexdigest() + (FROM_BYTECODE if walk.has_bytecode else FROM_SOURCE)
    modules, imported = tuple(walk.modules.values()), tuple(walk.imported.values())
    classes, names, externals = tuple(walk.classes), frozenset(walk.names), frozenset(walk.externals)
    return Code(digest, modules, imported, classes, names, walk.reads, externals)


def innermost(function: Any) -> Any:
    """Return the underlying function, unwrapping a `functools.partial` and any decorators."""
    return inspect.unwrap(function.func if isinstance(function, partial) else function)


class Walk:
    """A traversal that decomposes an object into parts for hashing, visiting each object once.

    The module or package of the root is treated as user code even if it is installed.

    Attributes:
        texts: The string constants in the code, which may be names of global variables.
    """

    def __init__(self, root: Any) -> None:
        inner = innermost(root)
        home = inner.__module__ if inspect.isfunction(inner) else "__main__"
        self._roots: list[Any] = [root]
        if isinstance(root, type):
            home = root.__module__.partition(".")[0]
            with suppress(Exception):  # The policy or environment loader reports this error.
                self._roots = [config_class(root), root]
        self._home = f"{home}."
        # Keeps each object alive, so that its id is not reused.
        self._seen: dict[int, tuple[int, object]] = {}
        self._open: dict[int, dict[str, Any]] = {}
        self._whole: set[int] = set()
        self.has_bytecode = False
        self.texts: set[str] = set()
        self.modules: dict[str, ModuleType] = {}
        self.imported: dict[str, ModuleType] = {}
        self.classes: list[type[Any]] = []
        self.names: set[str] = set()
        self.reads: dict[int, dict[str, Any]] = {}
        self.externals: set[tuple[str, str]] = set()

    def hexdigest(self) -> str:
        """Visit all that the root refers to, and return its SHA-256. Call this once."""
        pending, digest = self._roots, hashlib.sha256()
        while pending or (pending := self._unread_members()):
            item = pending.pop()
            if type(item) is bytes:
                digest.update(hashlib.sha256(item).digest())
            elif type(item) in _ATOMS:
                digest.update(f"{self.atom_text(item)}\n".encode())
            else:
                parts = self._parts(item)
                pending += [*reversed(parts), len(parts)]
        return digest.hexdigest()

    def atom_text(self, item: Any) -> str:
        """Return the text by which a number, string or other constant is hashed."""
        return literal(item)

    def items_of(self, mapping: dict[Any, Any]) -> list[Any]:
        """Return the items by which a dictionary is hashed."""
        skipped = _COPIED_BY_WRAPS if "__wrapped__" in mapping else ()
        return [each for each in mapping.items() if each[0] not in skipped]

    def function_parts(self, function: FunctionType) -> list[Any]:
        """Return a type label followed by a function's code and the values that it uses."""
        scope, code = function.__globals__, function.__code__
        if reduced := by_arguments(function):
            return reduced_parts(reduced)
        closure = sorted(closure_of(function).items())
        if not self.is_user_module(scope.get("__name__", "__main__")):
            self.externals.add((scope["__name__"], function.__name__))
            # A library's function may wrap user code, which is then in its closure.
            return self._library_label(function) or ["function", code.co_qualname, *closure]
        source, usage = source_of_function(function), usage_of(code)
        self.has_bytecode |= source is None
        self.names.update(usage.names)
        self.texts.update(usage.texts)
        text = hash_of(source) if source else behaviour_of(code)
        defaults = function.__defaults__, function.__kwdefaults__
        used = [(name, value) for name, value in closure if name in usage.cells]
        return ["function", text, *defaults, vars(function), used, list(self._globals(usage, scope))]

    def class_parts(self, cls: type[Any]) -> list[Any]:
        """Return a type label followed by the parts of a user's class, or by the name of any other."""
        if not self.is_user_module(cls.__module__):
            self.names.update(base.__name__ for base in cls.__mro__)
            self.externals.add((cls.__module__, cls.__name__))
            if is_libras(cls.__module__):
                return ["library", class_label(cls), cls.__qualname__]
            return ["library", _stable_path(cls.__module__), cls.__qualname__]
        self.classes.append(cls)
        parts = declaration_of(cls)
        members = sorted(each for each in parts.members.items() if _is_hashed(*each))
        for name, field in parts.members.get("__pydantic_fields__", {}).items():
            members.append((name, (field.default, field.default_factory, field.metadata)))
        generated = None
        if parts.dataclass:  # Plain tuples keep the names of Libra's own classes out of the hash.
            options, fields, *constructor = parts.dataclass
            generated = options, list(map(tuple, fields)), *constructor
        shape = cls.__name__, type(cls), cls.__bases__, parts.layout, generated, parts.enum_attributes
        return ["class", *shape, *members]

    def object_parts(self, item: Any, *, is_own: bool) -> list[Any]:
        """Return a type label followed by the state of an object that is no function, class or module.

        Args:
            is_own: Whether the object's class is user code.
        """
        if is_own:
            return parts_of(item, is_own=True)
        if isinstance(item, CodeType):
            self.has_bytecode = True
            return ["code", behaviour_of(item)]
        if reduced := by_arguments(item):
            return reduced_parts(reduced)
        if (origin := typing.get_origin(item)) and (arguments := typing.get_args(item)):
            return ["generic", None if origin in (typing.Union, UnionType) else origin, *arguments]
        if type(item).__module__ == "itertools":  # Only Python 3.12 and 3.13 can pickle its iterators.
            return ["opaque", type(item)]
        return self._library_label(item) or parts_of(item, is_own=False)

    def _library_label(self, item: Any) -> list[str] | None:
        """Return the parts of a library's function, which are the same whether it is written in C or Python."""
        with suppress(Exception):  # An object may compute its attributes in any way.
            if callable(item) and is_importable(item) and not self.is_user_module(item.__module__):
                return ["library", _stable_path(item.__module__).partition(".")[0], item.__qualname__]
        return None

    def _parts(self, item: Any) -> list[Any]:
        """Return a type label followed by the components of `item` to hash."""
        kind = type(item)
        # Ignore identity here, because the sharing of equal constants differs between processes.
        if kind is tuple or kind is frozenset:
            return [kind.__name__, *(item if kind is tuple else sorted_alike(item))]
        if id(item) in self._seen:
            return ["again", self._seen[id(item)][0]]
        self._seen[id(item)] = len(self._seen), item
        if kind is list or kind is set:
            return [kind.__name__, *(item if kind is list else sorted_alike(item))]
        if kind is dict:
            return ["dict", *self.items_of(item)]
        if isinstance(item, FunctionType):
            return self.function_parts(item)
        if isinstance(item, type):
            return self.class_parts(item)
        if isinstance(item, ModuleType):
            if self.is_user_module(item.__name__):
                self._open[id(vars(item))] = vars(item)
            else:
                self.externals.add((item.__name__, ""))
            return ["module", module_label(item) if is_libras(item.__name__) else item.__name__]
        if not (is_own := self.is_user_module(kind.__module__)):
            # A C or Cython function belongs to another module than its type.
            named = item if "function" in kind.__name__ else kind
            module = getattr(named, "__module__", None) or "builtins"
            self.externals.add((module, getattr(named, "__name__", "")))
        return self.object_parts(item, is_own=is_own)

    def _unread_members(self) -> list[Any]:
        """Return (name, value) for the globals that the code may read indirectly and that are not yet hashed.

        Code reads a global indirectly through a variable that holds its module, or by a computed name.
        """
        found: list[Any] = []
        for key, scope in self._open.items():
            for name in sorted(scope.keys() - self.reads.get(key, {}).keys()):
                if name.startswith("__"):
                    continue
                is_data = key in self._whole and not isinstance(global_value(scope, name), ModuleType)
                if is_data or name in self.names or name in self.texts:
                    found.append((name, self.read(scope, name)))
        return found

    def is_user_module(self, name: str) -> bool:
        """Return whether the named module is user code, and record it as a dependency if so."""
        module = sys.modules.get(name)
        if name in MAIN:
            return True
        if is_libras(name):
            return False
        is_own = (
            f"{name}.".startswith(self._home) or name in copied_modules or is_users_file(_file_of(module))
        )
        if is_own and module is not None:
            self.modules[name] = module
        return is_own

    def read(self, scope: dict[str, Any], name: str) -> Any:
        """Return the value of a global variable, and record that the hash includes it."""
        value = self.reads.setdefault(id(scope), {})[name] = global_value(scope, name)
        return value

    def _globals(self, usage: Usage, scope: dict[str, Any]) -> Iterator[Any]:
        """Yield the global variables and imported user modules that a function uses."""
        for name in usage.loads:
            if name in scope and not name.startswith("__"):
                yield name
                yield from self.with_members(self.read(scope, name), usage.names, set())
        if usage.reads_any_global:
            yield from self.dynamic_members(scope)
        for name, members in usage.imports:
            yield from self.imported_by_statement(name, members, scope, usage.names)
        if "import_module" in usage.names or "__import__" in usage.names:
            for module in filter(None, (self.user_module(text, None) for text in usage.texts)):
                yield from self.with_members(module, usage.names, set())

    def imported_by_statement(
        self, name: str, members: Collection[str], scope: dict[str, Any], names: Collection[str]
    ) -> Iterator[Any]:
        """Yield the user module of an import statement and its members in `names`, or None for a library."""
        module = self.user_module(name, scope.get("__package__"))
        if module is None:
            self.externals.add((name.lstrip("."), ""))
        for member in members if module else ():
            self.user_module(f".{member}", module and module.__name__)
        yield from self.with_members(module, names, set())

    def with_members(self, value: Any, names: Collection[str], visited: set[str]) -> Iterator[Any]:
        """Yield a value and, if it is a user module, its members that have one of these `names`."""
        yield value
        if (
            not isinstance(value, ModuleType)
            or value.__name__ in visited
            or not self.is_user_module(value.__name__)
        ):
            return
        visited.add(value.__name__)
        list(submodules_of(value, names))  # A lazy submodule becomes a member once it is loaded.
        members = vars(value)
        for name in names:
            if name in members and not name.startswith("__"):
                yield from self.with_members(self.read(members, name), names, visited)
        if not _DYNAMIC_ACCESS_NAMES.isdisjoint(names):
            yield from self.dynamic_members(members)

    def dynamic_members(self, scope: dict[str, Any]) -> list[Any]:
        """Return all functions of a module that the code accesses by computed name, as with `getattr`.

        The module's data is also marked for hashing. In a notebook or script, whose globals include results,
        only data that the code mentions by name is hashed.
        """
        self._open[id(scope)] = scope
        if scope.get("__name__") not in MAIN:
            self._whole.add(id(scope))
        return [self.read(scope, name) for name in self.function_names(scope)]

    def function_names(self, scope: dict[str, Any]) -> list[str]:
        """Return the sorted names of a module's functions, without the one that computes its annotations."""
        names = sorted(scope.keys() - {"__annotate__"})
        return [name for name in names if isinstance(global_value(scope, name), FunctionType)]

    def user_module(self, name: str, package: str | None) -> ModuleType | None:
        """Import and return a user module, or return None for a library module or a failed import."""
        try:
            name = resolve_name(name, package)
            if name not in sys.modules and not self._may_be_user_module(name):
                return None
            module = import_module(name)
        except Exception:  # The user's code will get this error itself if it reaches the import.
            return None
        if name in MAIN or not self.is_user_module(name):
            return None
        parts = name.split(".")
        for each in (".".join(parts[: i + 1]) for i in range(len(parts))):
            self.imported[each] = sys.modules[each]
        return module

    def _may_be_user_module(self, name: str) -> bool:
        spec = find_spec(name.partition(".")[0])
        places = [] if spec is None else [spec.origin, *(spec.submodule_search_locations or ())]
        return f"{name}.".startswith(self._home) or any(map(is_users_file, places))


def is_libras(module: str) -> bool:
    """Return whether the named module is in one of Libra's packages."""
    return module.partition(".")[0] in PACKAGES


def _is_hashed(name: str, member: Any) -> bool:
    """Return whether a class's member counts. What attrs generates differs between processes, unlike its fields."""
    if inspect.isfunction(member):
        is_generated = member.__code__.co_filename.startswith("<attrs generated")
        return not is_generated and member.__globals__.get("__package__") != "attr"
    return not _UNHASHED_MEMBERS.fullmatch(name)


def _stable_path(module: str) -> str:
    """Return a library module's name. The standard library moves code into and out of private modules."""
    package, *rest = module.split(".")
    if package not in sys.stdlib_module_names:
        return module
    return ".".join([package.lstrip("_"), *(part for part in rest if not part.startswith("_"))])


def _file_of(module: ModuleType | None) -> str | None:
    """Return a module's file, or the first folder of a namespace package."""
    members: dict[str, Any] = {} if module is None else vars(module)
    return members.get("__file__") or next(iter(members.get("__path__", ())), None)
