# pyright: standard
"""Hashes user code as it is loaded in memory, regardless of later edits to its files.

Starting from a class or function, the traversal follows base classes, methods, defaults, closures, and
referenced globals and imports. It stops at Libra, the standard library and other installed packages. File
names, line numbers and comments are ignored, and data is hashed by its current value. Runs store these
digests, so the hashed bytes must not change. Libra's own classes are therefore hashed by name, wherever they
are defined (`libra.migrations.hashes`).
"""

import dis
import hashlib
import inspect
import os
import pickle
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from importlib import import_module
from importlib.util import find_spec, resolve_name
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

import cloudpickle

from libra.migrations.hashes import class_label, module_label, stored_forms
from libra.usercode.loading import config_class
from libra.usercode.shadowing import PACKAGES
from libra.usercode.sources import is_users_file

MAIN: Final = frozenset({"__main__", "__mp_main__"})
copied_modules: Final[set[str]] = set()
"""The names of user modules that this process received in a pickle, and so need not import."""
_ATOMS: Final = (type(None), bool, int, float, complex, str, type(...), range)
_GENERATED_ATTRIBUTES: Final = re.compile(
    r"_abc_\w+|__(dict|weakref|module|doc|annotat\w+|dataclass_\w+|pydantic_\w+|slots|slotnames|signature"
    r"|firstlineno|static_attributes|abstractmethods)__"
)
"""Class attributes that are not hashed because Python or a library generates them, sometimes lazily."""
_DYNAMIC_ACCESS_NAMES: Final = frozenset({"getattr", "vars", "__dict__", "getmembers", "attrgetter"})
"""Names that let a function access any member of a module dynamically."""

_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")
_PER_PROCESS_OBJECTS: Final = (("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("os", "environ"))
"""Per-process global objects, which are hashed by name and never copied."""
_SAMPLED_WEIGHTS: Final = 2**16
"""The maximum number of evenly spaced values hashed per weight tensor, since a model may have billions."""


@dataclass(frozen=True, slots=True)
class Code:
    """The hash and the dependencies of a user's class or function.

    Attributes:
        modules: The user modules that the code uses.
        imported: The user modules imported inside function bodies.
        classes: The user classes that the code uses.
        names: The global and attribute names in the code, plus the names of the library classes it uses.
        reads: The global variables included in the hash, grouped by the `id` of their module's `__dict__`.
        has_isolated_eval: Whether the code calls `eval` with explicit globals.
        externals: The (module, name) of what the code uses of libraries. A whole module has an empty name.
    """

    digest: str
    modules: tuple[ModuleType, ...]
    imported: tuple[ModuleType, ...]
    classes: tuple[type[Any], ...]
    names: frozenset[str]
    reads: dict[int, dict[str, Any]]
    has_isolated_eval: bool
    externals: frozenset[tuple[str, str]]


def code_of(root: Any, *, isolates_eval: bool = True) -> Code:
    """Compute the hash and dependencies of a loaded object, including a class's `config` dataclass.

    Args:
        isolates_eval: Let an `eval` with explicit globals add none of its module's globals to the hash, since
            it cannot read them.
    """
    inner = innermost(root)
    home = inner.__module__ if inspect.isfunction(inner) else "__main__"
    pending: list[Any] = [root]
    if isinstance(root, type):
        home = root.__module__.partition(".")[0]
        with suppress(Exception):  # The policy or environment loader reports this error.
            pending = [config_class(root), root]
    walk, digest = _Walk(home, isolates_eval), hashlib.sha256()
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
    classes, names, externals = tuple(walk.classes), frozenset(walk.names), frozenset(walk.externals)
    return Code(
        digest.hexdigest(), modules, imported, classes, names, walk.reads, walk.has_isolated_eval, externals
    )


def digests_of(root: Any) -> list[str]:
    """Return the code hash of a loaded object, followed by any legacy hash that an older run may have stored."""
    return stored_forms(partial(code_of, root))


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and, recursively, all code objects nested in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def innermost(function: Any) -> Any:
    """Return the underlying function, unwrapping a `functools.partial` and any decorators."""
    return inspect.unwrap(function.func if isinstance(function, partial) else function)


class _Walk:
    """A traversal that decomposes objects into parts for hashing, visiting each object once.

    Args:
        home: A module or package to treat as user code even if it is installed.
    """

    def __init__(self, home: str, isolates_eval: bool) -> None:
        self._isolates_eval = isolates_eval
        self.has_isolated_eval = False
        self._home = f"{home}."
        # Keeps each object alive, so that its id is not reused.
        self._seen: dict[int, tuple[int, object]] = {}
        self._texts: set[str] = set()
        self._open: dict[int, dict[str, Any]] = {}
        self._whole: set[int] = set()
        self.modules: dict[str, ModuleType] = {}
        self.imported: dict[str, ModuleType] = {}
        self.classes: list[type[Any]] = []
        self.names: set[str] = set()
        self.reads: dict[int, dict[str, Any]] = {}
        self.externals: set[tuple[str, str]] = set()

    def parts(self, item: Any) -> list[Any]:
        """Return a type label followed by the components of `item` to hash."""
        kind = type(item)
        # Ignore identity here, because the sharing of equal constants differs between processes.
        if kind is tuple or kind is frozenset:
            return [kind.__name__, *(item if kind is tuple else _sorted_alike(item))]
        if id(item) in self._seen:
            return ["again", self._seen[id(item)][0]]
        self._seen[id(item)] = len(self._seen), item
        if kind is list or kind is set:
            return [kind.__name__, *(item if kind is list else _sorted_alike(item))]
        if kind is dict:
            return ["dict", *item.items()]
        if isinstance(item, FunctionType):
            return self._function(item)
        if isinstance(item, type):
            return self._class(item)
        if isinstance(item, ModuleType):
            if self._is_user_module(item.__name__):
                self._open[id(vars(item))] = vars(item)
            else:
                self.externals.add((item.__name__, ""))
            return ["module", module_label(item) if _is_libras(item.__name__) else item.__name__]
        if not (is_own := self._is_user_module(kind.__module__)):
            # A C or Cython function belongs to another module than its type.
            named = item if "function" in kind.__name__ else kind
            module = getattr(named, "__module__", None) or "builtins"
            self.externals.add((module, getattr(named, "__name__", "")))
        return parts_of(item, is_own=is_own)

    def unread_members(self) -> list[Any]:
        """Return (name, value) for the globals that the code may read indirectly and that are not yet hashed.

        Code reads a global indirectly through a variable that holds its module, or by a computed name.
        """
        found: list[Any] = []
        for key, scope in self._open.items():
            for name in sorted(scope.keys() - self.reads.get(key, {}).keys()):
                is_data = key in self._whole and not isinstance(scope[name], ModuleType)
                if (is_data or name in self.names or name in self._texts) and not name.startswith("__"):
                    found.append((name, self._read(scope, name)))
        return found

    def _is_user_module(self, name: str) -> bool:
        """Return whether the named module is user code, and record it as a dependency if so."""
        module = sys.modules.get(name)
        if name in MAIN:
            return True
        if _is_libras(name):
            return False
        is_own = (
            f"{name}.".startswith(self._home) or name in copied_modules or is_users_file(_file_of(module))
        )
        if is_own and module is not None:
            self.modules[name] = module
        return is_own

    def _read(self, scope: dict[str, Any], name: str) -> Any:
        self.reads.setdefault(id(scope), {})[name] = scope[name]
        return scope[name]

    def _class(self, cls: type[Any]) -> list[Any]:
        if not self._is_user_module(cls.__module__):
            self.names.update(base.__name__ for base in cls.__mro__)
            self.externals.add((cls.__module__, cls.__name__))
            return [
                "class",
                class_label(cls) if _is_libras(cls.__module__) else cls.__module__,
                cls.__qualname__,
            ]
        self.classes.append(cls)
        members = {
            name: value for name, value in vars(cls).items() if not _GENERATED_ATTRIBUTES.fullmatch(name)
        }
        return ["class", cls.__name__, cls.__bases__, *sorted(members.items())]

    def _function(self, function: FunctionType) -> list[Any]:
        cells: list[Any] = []
        for cell in function.__closure__ or ():
            try:
                cells.append(cell.cell_contents)
            except ValueError:  # The cell is not assigned yet.
                cells.append(None)
        # A library function may wrap user code, so its closure is still hashed.
        if not self._is_user_module(function.__globals__.get("__name__", "__main__")):
            self.externals.add((function.__globals__["__name__"], function.__name__))
            return ["function", function.__code__.co_qualname, *cells]
        codes = list(nested_code(function.__code__))
        text = repr([_code_fields(code) for code in codes])
        names = sorted({name for code in codes for name in code.co_names})
        self.names.update(names)
        self._texts.update(each for code in codes for each in _string_constants(code))
        used = [part for code in codes for part in self._globals(code, function.__globals__, names)]
        return ["function", text, function.__defaults__, function.__kwdefaults__, vars(function), cells, used]

    def _globals(self, code: CodeType, scope: dict[str, Any], names: list[str]) -> Iterator[Any]:
        """Yield the global variables and imported user modules that the code uses.

        Args:
            names: The attribute names that the code may look up. Matching members of user modules are yielded
                too.
        """
        instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
        for i, instruction in enumerate(instructions):
            name = instruction.argval
            if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                if name in scope and not name.startswith("__"):
                    yield from self._with_members(self._read(scope, name), names, set())
                elif name == "eval" and self._isolates_eval and _has_explicit_globals(instructions[i:]):
                    self.has_isolated_eval = True
                elif name in ("globals", "eval"):
                    yield from self._dynamic_members(scope)
            elif instruction.opname == "IMPORT_NAME":
                level, members = (each.argval for each in instructions[i - 2 : i])
                module = self._import("." * level + name, scope.get("__package__"))
                if module is None:
                    self.externals.add((name, ""))
                for member in members if module and members else ():
                    self._import(f".{member}", module and module.__name__)
                yield from self._with_members(module, names, set())
        if "import_module" in names or "__import__" in names:
            for module in filter(None, (self._import(text, None) for text in _string_constants(code))):
                yield from self._with_members(module, names, set())

    def _with_members(self, value: Any, names: list[str], visited: set[str]) -> Iterator[Any]:
        yield value
        if (
            not isinstance(value, ModuleType)
            or value.__name__ in visited
            or not self._is_user_module(value.__name__)
        ):
            return
        visited.add(value.__name__)
        members = vars(value)
        for name in names:
            if name in members and not name.startswith("__"):
                yield from self._with_members(self._read(members, name), names, visited)
        if not _DYNAMIC_ACCESS_NAMES.isdisjoint(names):
            yield from self._dynamic_members(members)

    def _dynamic_members(self, scope: dict[str, Any]) -> list[Any]:
        """Return all functions of a module that the code accesses by computed name, as with `getattr`.

        The module's data is also marked for hashing. In a notebook or script, whose globals include results,
        only data that the code mentions by name is hashed.
        """
        self._open[id(scope)] = scope
        if scope.get("__name__") not in MAIN:
            self._whole.add(id(scope))
        return [self._read(scope, name) for name in sorted(scope) if isinstance(scope[name], FunctionType)]

    def _import(self, name: str, package: str | None) -> ModuleType | None:
        """Import and return a user module, or return None for a library module or a failed import."""
        try:
            name = resolve_name(name, package)
            if name not in sys.modules and not self._may_be_user_module(name):
                return None
            module = import_module(name)
        except Exception:  # The user's code will get this error itself if it reaches the import.
            return None
        if name in MAIN or not self._is_user_module(name):
            return None
        parts = name.split(".")
        for each in (".".join(parts[: i + 1]) for i in range(len(parts))):
            self.imported[each] = sys.modules[each]
        return module

    def _may_be_user_module(self, name: str) -> bool:
        spec = find_spec(name.partition(".")[0])
        places = [] if spec is None else [spec.origin, *(spec.submodule_search_locations or ())]
        return f"{name}.".startswith(self._home) or any(map(is_users_file, places))


def _has_explicit_globals(instructions: list[dis.Instruction]) -> bool:
    """Return whether an `eval` call passes its own globals: two or more arguments, and no literal None.

    Args:
        instructions: The bytecode, starting at the instruction that loads `eval`.
    """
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
    """Return an instruction's start and end in the source as (line, column), with -1 if unknown."""
    line, end_line, column, end_column = (
        -1 if each is None else each for each in instruction.positions or ()
    )
    return (line, column), (end_line, end_column)


def _code_fields(code: CodeType) -> tuple[object, ...]:
    constants = [
        _sorted_alike(each) if isinstance(each, frozenset) else each
        for each in code.co_consts
        if not isinstance(each, CodeType)
    ]
    signature = code.co_argcount, code.co_kwonlyargcount, code.co_varnames, code.co_freevars
    return code.co_code, code.co_exceptiontable, code.co_names, signature, constants


def _string_constants(code: CodeType) -> list[str]:
    return [each for each in code.co_consts if isinstance(each, str)]


def _is_libras(module: str) -> bool:
    return module.partition(".")[0] in PACKAGES


def _file_of(module: ModuleType | None) -> str | None:
    """Return a module's file, or the first folder of a namespace package."""
    members: dict[str, Any] = {} if module is None else vars(module)
    return members.get("__file__") or next(iter(members.get("__path__", ())), None)


def parts_of(item: Any, *, is_own: bool) -> list[Any]:
    """Return a type label followed by the object's picklable state, for hashing.

    Args:
        is_own: Whether the object's class is user code.
    """
    if isinstance(item, property):
        return ["property", item.fget, item.fset]
    if isinstance(item, cached_property):
        return ["property", item.func]
    if name := process_name(item):
        return ["global", *name]
    if isinstance(item, loaded_class("torch", "Tensor")):
        return ["tensor", str(item.dtype), tuple(item.shape), _bytes_of(item, 1)]
    if is_model(item):
        return _model_parts(item)
    try:
        if not is_own and callable(wrapped := getattr(item, "__wrapped__", None)):
            return ["wrapper", type(item), wrapped]  # A static method, class method or cached function.
        if not is_own and _is_client(item):
            return ["opaque", type(item), *_public_settings(item)]
        return _reduced(item.__reduce_ex__(4))
    except Exception:  # Unpicklable classes can raise any exception.
        if isinstance(item, Mapping):
            return ["mapping", type(item), *item.items()]
    with suppress(Exception):  # Some classes, such as regex patterns, are pickled through a dispatch table.
        return _reduced(cloudpickle.Pickler.dispatch_table[type(item)](item))
    return ["opaque", type(item)]


def can_copy(value: Any) -> bool:
    """Return whether a value can be pickled and contains no torch model."""
    try:
        with open(os.devnull, "wb") as nowhere:
            _Trial(nowhere).dump(value)
    except Exception:  # Unpicklable classes can raise any exception.
        return False
    return True


def process_name(item: Any) -> tuple[str, str] | None:
    """Return (module, name) if `item` is `os.environ` or a global random generator, otherwise None.

    Each process has its own such objects, so they are never copied.
    """
    for module, name in _PER_PROCESS_OBJECTS:
        if module in sys.modules and item is getattr(sys.modules[module], name, _PER_PROCESS_OBJECTS):
            return module, name
    return None


def is_model(item: Any) -> bool:
    """Return whether an object is a torch module."""
    return isinstance(item, loaded_class("torch.nn", "Module"))


def loaded_class(module: str, name: str) -> Any:
    """Return a class for `isinstance` without importing it, or `()` if its module is not loaded."""
    return getattr(sys.modules.get(module), name, ())


def _sorted_alike(items: Iterable[Any]) -> list[Any]:
    """Sort arbitrary objects by `repr`, ignoring addresses, so that all processes get the same order."""
    return sorted(items, key=lambda item: _ADDRESS.sub("", repr(item)))


class _Trial(cloudpickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if is_model(obj):
            raise pickle.PicklingError("a model")
        if isinstance(obj, ModuleType):  # A snapshot checks each of a module's globals separately.
            return str, ()
        return super().reducer_override(obj)


def _reduced(reduced: Any) -> list[Any]:
    if isinstance(reduced, str):
        return ["global", reduced]
    return ["object", *(tuple(each) if isinstance(each, Iterator) else each for each in reduced)]


def _is_client(item: Any) -> bool:
    """Return whether a library object cannot be copied, as with an API client.

    Containers and callables without a torch model never count, since they only hold the user's values.
    """
    is_holder = (callable(item) and not _models_of(item)) or isinstance(item, Collection | SimpleNamespace)
    return hasattr(item, "__dict__") and not is_holder and not can_copy(item)


def _models_of(item: Any) -> list[tuple[str, Any]]:
    return [(name, value) for name, value in getattr(item, "__dict__", {}).items() if is_model(value)]


def _public_settings(client: Any) -> list[tuple[str, Any]]:
    """Return the attributes of an API client or transformers pipeline that are stable enough to hash.

    A client's connection pools and a pipeline's tokenizer and counters are left out, as they change with use.
    """
    public = [(name, value) for name, value in sorted(vars(client).items()) if not name.startswith("_")]
    if models := _models_of(client):
        return [*models, *((name, value) for name, value in public if isinstance(value, str))]
    return [(name, value) for name, value in public if can_copy(value)]


def _model_parts(model: Any) -> list[Any]:
    parts: list[Any] = ["model", [type(each) for each in model.modules()]]
    parts += sorted((name, each) for name, each in vars(model).items() if isinstance(each, str | int | float))
    for name, weight in (*model.named_parameters(), *model.named_buffers()):
        parts += [name, _bytes_of(weight, 1 + weight.numel() // _SAMPLED_WEIGHTS)]
    return parts


def _bytes_of(tensor: Any, step: int) -> bytes:
    """Return every `step`-th value of a tensor as bytes, or b"" for offloaded (meta) weights.

    A tensor's pickle cannot be hashed instead, because it includes a memory address.
    """
    if tensor.is_meta:
        return b""
    torch = sys.modules["torch"]
    values = tensor.detach().to_dense().flatten()[::step].cpu()
    return values.clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy().tobytes()
