# pyright: standard
"""Pickles user code with the modules that it uses, so that the copy behaves like the original.

Code from a notebook or script is always pickled by value. Code from a module is pickled by reference, unless
the caller passes that module to `dumps`.
"""

import copy
import dataclasses
import functools
import inspect
import io
import pickle
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import import_module
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, get_type_hints

from libra.core.errors import UserError
from libra.migrations.bytecode_hashes import has_hash
from libra.usercode.bytecode import usage_of
from libra.usercode.declarations import annotations_of
from libra.usercode.digest import Code, code_of, copied_modules
from libra.usercode.lazy_imports import global_value
from libra.usercode.loading import load_module, source_of
from libra.usercode.portable import Call, SourcePickler, closure_of
from libra.usercode.values import can_copy, is_model, loaded_class, process_name

_CACHED_FUNCTION: Final[Any] = type(functools.cache(len))
_NOT_COPIED: Final = ("__builtins__", "__loader__", "__spec__", "__annotate__", "__annotations__")


class Dump(NamedTuple):
    """A pickle of user code.

    Attributes:
        model: The class name of the first torch model in it, or "".
        copied: The functions and classes that it holds by value.
    """

    content: bytes = b""
    model: str = ""
    copied: Sequence[Any] = ()


def dumps(content: tuple[list[Any], Any], codes: Sequence[Code], modules: Sequence[ModuleType]) -> Dump:
    """Pickle user classes or functions for another process.

    Args:
        content: The objects to pickle, and any other data to store with them.
        codes: The hash and dependencies of each object.
        modules: The modules to pickle by value, with their loaded submodules.

    Raises:
        PicklingError: If an object cannot be pickled. The message names its variable if possible.
    """
    stream = io.BytesIO()
    prefixes = tuple(f"{module.__name__}." for module in modules)
    submodules = [
        module for name, module in list(sys.modules.items()) if module and name.startswith(prefixes)
    ]
    pickler = _Pickler(stream, codes, [*modules, *submodules])
    try:
        pickler.dump(Call(with_hints, (content, list(pickler.hints()))))
    except Exception as error:  # Unpicklable objects can raise any exception.
        variable = _variable_holding(pickler.last_object, content[0], codes)
        raise pickle.PicklingError(" ".join(f"{variable}{error}".split())) from error
    return Dump(stream.getvalue(), pickler.first_model, pickler.copied)


def loads(pickled: bytes) -> Any:
    """Unpickle the output of `dumps`, creating new classes each time. This may raise any exception."""
    return _Unpickler(io.BytesIO(pickled)).load()


def with_hints(content: Any, hints: Sequence[tuple[Any, dict[str, Any]]]) -> Any:
    """Apply each (class or constructor, type hints) pair during unpickling, and return `content` unchanged."""
    for owner, types in hints:
        for name in inspect.get_annotations(owner):
            owner.__annotations__[name] = types[name]
        for field in dataclasses.fields(owner) if dataclasses.is_dataclass(owner) else ():
            field.type = types.get(field.name, field.type)
    return content


class _Pickler(SourcePickler):
    """A pickler that copies user modules, so that each copy's functions still share its global variables.

    Globals that cannot be copied, such as API clients, locks and models, are imported on unpickling instead.
    """

    def __init__(self, file: io.BytesIO, codes: Sequence[Code], modules: Sequence[ModuleType]) -> None:
        super().__init__(file, {module.__name__ for module in modules})
        self.first_model = ""
        self.last_object: Any = None
        self._codes = codes
        self._module_scopes = {id(vars(module)) for module in modules}
        self._blanks: dict[int, Call] = {}
        self._imported: dict[int, tuple[str, str, str]] = {}

    def hints(self) -> Iterator[tuple[Any, dict[str, Any]]]:
        """Yield each dataclass and constructor that is pickled by value, with its resolved type hints.

        The receiving process lacks the names needed to resolve string annotations.
        """
        for cls in (cls for code in self._codes for cls in code.classes):
            if not self.is_copied(cls):
                continue
            with suppress(NameError):  # Nothing reads annotations that cannot be resolved.
                if dataclasses.is_dataclass(cls):
                    yield cls, get_type_hints(cls, include_extras=True)
                if inspect.isfunction(init := vars(cls).get("__init__")) and "config" in annotations_of(init):
                    yield init, get_type_hints(init, include_extras=True)

    def persistent_id(self, obj: Any) -> Any:
        """Return (module source, variable name, hash) if `obj` is an uncopyable global, otherwise None.

        Unpickling imports such a global from its module.
        """
        return self._imported.get(id(obj))

    def reducer_override(self, obj: Any) -> Any:
        """Customize the pickling of modules, models and the objects that each process has for itself."""
        self.last_object = obj
        if name := process_name(obj):
            return getattr, (Call(import_module, name[:1]), name[1])
        if isinstance(obj, ModuleType) and (blank := self._empty_module_for(scope := vars(obj))):
            members = {name: global_value(scope, name) for name in list(scope) if name not in _NOT_COPIED}
            self._choose_imports(scope, members)
            return with_hints, (blank, ()), members
        if isinstance(obj, _CACHED_FUNCTION) and self.is_copied(obj):
            return cached, (obj.__wrapped__, obj.cache_parameters())
        if is_model(obj):
            self.first_model = self.first_model or type(obj).__name__
        if isinstance(obj, loaded_class("transformers.modeling_utils", "PreTrainedModel")):
            return _new_model, (type(obj), obj.config), obj.__getstate__()
        return super().reducer_override(obj)

    def globals_of(self, function: FunctionType) -> tuple[Any, dict[str, Any]]:
        """Return the globals of the module's copy if the function's module is copied, and the variables to set."""
        target, variables = super().globals_of(function)
        scope = function.__globals__
        if usage_of(function.__code__).reads_any_global:
            variables |= self._reads(scope)
        if blank := self._empty_module_for(scope):
            target = Call(vars, (blank,))
            self._choose_imports(scope, variables)
        return target, variables

    def _empty_module_for(self, scope: dict[str, Any]) -> Call | None:
        """Return a placeholder that unpickles as an empty module, to be filled with the globals in `scope`.

        The result is None if their module is not pickled by value.
        """
        name = scope.get("__name__", "")
        is_copy = name in copied_modules and getattr(sys.modules.get(name), "__dict__", None) is not scope
        if is_copy or id(scope) in self._module_scopes:
            return self._blanks.setdefault(id(scope), Call(ModuleType, (name,)))
        return None

    def _reads(self, scope: dict[str, Any]) -> dict[str, Any]:
        return {name: value for code in self._codes for name, value in code.reads.get(id(scope), {}).items()}

    def _choose_imports(self, scope: dict[str, Any], members: dict[str, Any]) -> None:
        """Mark the globals that cannot be copied, so that unpickling imports them from their module."""
        for name, value in members.items():
            if id(value) not in self._imported and is_shared(value):
                digest = code_of(value).digest if name in self._reads(scope) else ""
                self._imported[id(value)] = source_of(scope), name, digest


class _Unpickler(pickle.Unpickler):
    def persistent_load(self, pid: Any) -> Any:
        source, name, digest = pid
        value = getattr(load_module(source), name, None)
        if digest and not has_hash(value, digest):
            raise UserError(
                f"{source}: {name} cannot be pickled, and is no longer what importing that module gives; make the "
                "change in the file and restart Python, or create that object where it is used"
            )
        return value


def is_shared(value: Any) -> bool:
    """Return whether a global variable's value cannot be copied, so that all copies of the user's code share it."""
    return not isinstance(value, FunctionType | type | ModuleType | _CACHED_FUNCTION) and not can_copy(value)


def cached(function: Any, parameters: dict[str, Any]) -> Any:
    """Wrap a function in a new, empty `lru_cache` with the given parameters."""
    return functools.lru_cache(**parameters)(function)


def _new_model(kind: Any, config: Any) -> Any:
    """Create an uninitialized transformers model for unpickling.

    The base constructor first runs on a throwaway instance, because it registers the class with transformers.
    An unregistered model returns no hidden states.
    """
    sys.modules["transformers.modeling_utils"].PreTrainedModel.__init__(
        kind.__new__(kind), copy.deepcopy(config)
    )
    return kind.__new__(kind)


def _variable_holding(target: Any, objects: list[Any], codes: Sequence[Code]) -> str:
    """Return the user's variable that holds `target`, as an error prefix like `logger.file: `, or ""."""
    queue = deque(("self", each) for each in objects)
    for code in codes:
        queue += [each for scope in code.reads.values() for each in scope.items()]
        queue += [
            (f"{cls.__name__}.{name}", each) for cls in code.classes for name, each in vars(cls).items()
        ]
    seen: set[int] = set()
    while queue:
        name, value = queue.popleft()
        if value is target:
            return f"{name}: "
        if id(value) not in seen:
            seen.add(id(value))
            queue += _parts(name, value)
    return ""


def _parts(name: str, value: Any) -> list[tuple[str, Any]]:
    """Return the objects that `value` references, each with an expression that accesses it."""
    if isinstance(value, FunctionType):
        return list(closure_of(value).items())
    if isinstance(value, MethodType):
        return [("self", value.__self__), (name, value.__func__)]
    if isinstance(value, functools.partial):
        return [(name, value.func), ("args", value.args), *value.keywords.items()]
    if isinstance(value, dict):
        return [(f"{name}[{key!r}]", each) for key, each in value.items()]
    if isinstance(value, list | tuple):
        return [(f"{name}[{index}]", each) for index, each in enumerate(value)]
    if isinstance(value, ModuleType | type):
        return []
    return [(f"{name}.{key}", each) for key, each in getattr(value, "__dict__", {}).items()]
