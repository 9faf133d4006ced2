# pyright: standard
"""A pickler whose output loads on every version of Python, because it stores functions as source text.

Classes are stored by their declarations, and a few objects of the standard library by their arguments, since their
attributes differ between versions. Only code without source is stored as bytecode. Pickles refer to the functions
that rebuild objects by name.
"""

import dataclasses
import functools
import marshal
import operator
import sys
import typing
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import PurePath
from types import CellType, CodeType, FunctionType, UnionType
from typing import IO, Any, Final

import cloudpickle

from libra.usercode.bytecode import PYTHON, unmarshalled, usage_of
from libra.usercode.declarations import annotations_of, reduced_class
from libra.usercode.function_source import compiled, source_of_function
from libra.usercode.lazy_imports import global_value, submodules_of

MAIN: Final = frozenset({"__main__", "__mp_main__"})
_SENTINELS: Final = {
    id(getattr(dataclasses, name)): name for name in ("MISSING", "KW_ONLY", "_HAS_DEFAULT_FACTORY")
}
"""The objects of `dataclasses` that are compared by identity."""
_MODULE_ATTRIBUTES: Final = ("__name__", "__package__", "__path__", "__file__")
_FUNCTION_ATTRIBUTES: Final = (
    *("__name__", "__qualname__", "__module__", "__doc__"),
    *("__defaults__", "__kwdefaults__", "__type_params__"),
)
_IMMUTABLE_TYPE: Final = 1 << 8
"""The flag of a class that is written in C."""


@dataclasses.dataclass(eq=False)
class Call:
    """A deferred call that unpickles as the result of `function(*arguments)`."""

    function: Any
    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.function, self.arguments


class SourcePickler(cloudpickle.Pickler):
    """A pickler that copies the functions and classes which another process cannot import.

    Args:
        modules: The names of further modules whose functions and classes are copied.

    Attributes:
        copied: The functions and classes that were copied, in order.
    """

    def __init__(self, file: IO[bytes], modules: Collection[str] = ()) -> None:
        super().__init__(file)
        self.copied: list[Any] = []
        self._modules = modules
        self._scopes: dict[int, dict[str, Any]] = {}
        self._cells: dict[int, Call] = {}
        self._aliases: set[int] = set()

    def is_copied(self, obj: Any) -> bool:
        """Return whether a function, class or other named object is stored by value, instead of by name."""
        return not is_importable(obj) or obj.__module__ in self._modules

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduce value of an object whose ordinary pickle would depend on the version of Python."""
        if obj is typing.Union:  # It is a class only since Python 3.14.
            return getattr, (typing, "Union")
        if isinstance(obj, FunctionType) and obj.__code__.co_name == "__annotate__":
            return type(None), ()  # `functools.wraps` copies it. The wrapped function has the annotations.
        if isinstance(obj, type) and obj.__flags__ & _IMMUTABLE_TYPE:
            return super().reducer_override(obj)
        if isinstance(obj, type | FunctionType) and not self.is_copied(obj):
            return NotImplemented
        if isinstance(obj, type):
            self.copied.append(obj)
            return reduced_class(obj)
        if reduced := by_arguments(obj) or self._typing_object(obj):
            return reduced
        if isinstance(obj, FunctionType):
            self.copied.append(obj)
            return self._function(obj)
        if isinstance(obj, CodeType):
            return unmarshalled, (obj.co_qualname, PYTHON, marshal.dumps(obj))
        return NotImplemented

    def globals_of(self, function: FunctionType) -> tuple[Any, dict[str, Any]]:
        """Return what unpickles as a copied function's `__globals__`, and the variables to put there."""
        scope, usage = function.__globals__, usage_of(function.__code__)
        names = (
            each for each in (*_MODULE_ATTRIBUTES, *usage.loads, *usage.writes) if each != "__annotations__"
        )
        variables = {name: global_value(scope, name) for name in names if name in scope}
        return self._scopes.setdefault(id(scope), {}), variables

    def _function(self, function: FunctionType) -> tuple[Any, ...]:
        source = source_of_function(function)
        code = Call(compiled, dataclasses.astuple(source)) if source else function.__code__
        scope, variables = self.globals_of(function)
        # Functions that share a variable of an enclosing function must share its cell.
        cells = {
            name: self._cells.setdefault(id(cell), Call(empty_cell, ())) for name, cell in _cells_of(function)
        }
        closure, names = closure_of(function), usage_of(function.__code__).names
        state = {
            # Importing a package does not import the submodules that the function uses.
            "submodules": [
                module
                for each in (*variables.values(), *closure.values())
                for module in submodules_of(each, names)
            ],
            "globals": variables,
            "closure": closure,
            "dict": vars(function),
            "attributes": {
                **{name: getattr(function, name) for name in _FUNCTION_ATTRIBUTES},
                "__annotations__": annotations_of(function),
            },
        }
        return empty_function, (code, scope, cells), state, None, None, fill_function

    def _typing_object(self, obj: Any) -> tuple[Any, ...] | None:
        """Return the reduce value of a union, type variable, alias or sentinel, or None for another object."""
        kind = type(obj)
        if kind is UnionType:
            return functools.reduce, (operator.or_, obj.__args__)
        if kind is typing.ForwardRef:
            return typing_object, ("ForwardRef", (obj.__forward_arg__,), {})
        is_sentinel = (kind.__module__, kind.__name__) == ("builtins", "sentinel")
        kinds = typing.TypeVar, typing.ParamSpec, typing.TypeVarTuple, typing.NewType, typing.TypeAliasType
        if not (is_sentinel or kind in kinds) or not self.is_copied(obj):
            return None
        if kind is typing.NewType:
            return kind, (obj.__name__, obj.__supertype__)
        if kind is typing.TypeVar:
            options = {name: getattr(obj, f"__{name}__") for name in ("bound", "covariant", "contravariant")}
            return typing_object, ("TypeVar", (obj.__name__, *obj.__constraints__), options)
        if kind is typing.TypeAliasType:
            # An alias cannot be changed after its creation, so a recursive one gets `Any` in its own place.
            value = Any if id(obj) in self._aliases else obj.__value__
            self._aliases.add(id(obj))
            return typing_object, (
                "TypeAliasType",
                (obj.__name__, value),
                {"type_params": obj.__type_params__},
            )
        return kind, (obj.__name__,)


def is_importable(obj: Any) -> bool:
    """Return whether importing its module gives this function or class, unlike a copy or one in `__main__`."""
    module = getattr(obj, "__module__", None)
    name = getattr(obj, "__qualname__", None) or getattr(obj, "__name__", None)
    if not isinstance(module, str) or not isinstance(name, str) or module in MAIN:
        return False
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    return found is obj


def by_arguments(obj: Any) -> tuple[Any, ...] | None:
    """Return a reduce value that is the same on every Python for an object of the standard library, or None."""
    kind = type(obj)
    if id(obj) in _SENTINELS:
        return getattr, (dataclasses, _SENTINELS[id(obj)])
    if issubclass(kind, PurePath) and kind.__module__.startswith("pathlib"):
        return kind, (str(obj),)
    if kind is functools.partial:
        return kind, (obj.func,), (obj.func, obj.args, obj.keywords, vars(obj))
    if kind is functools.partialmethod:
        return partial_method, (obj.func, obj.args, obj.keywords)
    if isinstance(obj, functools.cached_property):
        return functools.cached_property, (obj.func,), {"attrname": obj.attrname}
    if kind is FunctionType and obj.__code__.co_qualname == "singledispatch.<locals>.wrapper":
        return single_dispatch, (list(obj.registry.items()),)
    return None


def closure_of(function: FunctionType) -> dict[str, Any]:
    """Return the variables that a function takes from enclosing functions, without those not assigned yet."""
    values: dict[str, Any] = {}
    for name, cell in _cells_of(function):
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values


def _cells_of(function: FunctionType) -> Iterator[tuple[str, CellType]]:
    return zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)


def empty_cell() -> CellType:
    """Create the cell of a variable of an enclosing function."""
    return CellType()


def empty_function(code: CodeType, scope: dict[str, Any], cells: dict[str, CellType]) -> FunctionType:
    """Create a function before the values that it refers to, which may in turn refer to it."""
    scope.setdefault("__builtins__", sys.modules["builtins"])
    return FunctionType(code, scope, closure=tuple(cells.get(name, CellType()) for name in code.co_freevars))


def fill_function(function: FunctionType, state: dict[str, Any]) -> None:
    """Give a function from `empty_function` its variables and attributes."""
    function.__globals__.update(state["globals"])
    for name, cell in _cells_of(function):
        if name in state["closure"]:
            cell.cell_contents = state["closure"][name]
    vars(function).update(state["dict"])
    for name, value in state["attributes"].items():
        setattr(function, name, value)


def partial_method(function: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    """Create a `functools.partialmethod`."""
    return functools.partialmethod(function, *arguments, **keywords)


def single_dispatch(registry: list[tuple[type[Any], Any]]) -> Any:
    """Create a `functools.singledispatch` function from its (class, implementation) pairs."""
    function = functools.singledispatch(dict(registry)[object])
    for kind, implementation in registry:
        function.register(kind, implementation)
    return function


def typing_object(kind: str, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    """Call a class of `typing` by its name there, since the module that defines it differs between versions."""
    return getattr(typing, kind)(*arguments, **keywords)
