"""Pickles a caller's function with what it uses, so that it behaves the same in another process."""

import copy
import functools
import inspect
import io
import pickle
import sys
from collections import deque
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

import cloudpickle  # pyright: ignore[reportMissingImports]

_CACHED: Final[Any] = type(functools.cache(int))


def pickled(function: Any) -> tuple[bytes, str]:
    """Return the pickle, and the class of the first torch module that was copied into it, if any."""
    stream = io.BytesIO()
    pickler = _Pickler(stream)
    try:
        pickler.dump(function)
    except Exception as error:
        if variable := _variable_holding(pickler.last_object, function):
            raise pickle.PicklingError(f"{variable}: {error}") from error
        raise
    return stream.getvalue(), pickler.first_module


def _variable_holding(target: Any, function: Any) -> str:
    """Return how a function's code would name an object, such as `logger.file`, or nothing if it is not found."""
    queue, seen = deque([("self", function)]), {id(function)}
    while queue:
        name, value = queue.popleft()
        if value is target:
            return name
        for part in _parts(name, value):
            if id(part[1]) not in seen:
                seen.add(id(part[1]))
                queue.append(part)
    return ""


def _parts(name: str, value: Any) -> list[tuple[str, Any]]:
    """Return the objects that a value refers to, with their names."""
    if isinstance(value, FunctionType):
        try:
            used = inspect.getclosurevars(value)
        except ValueError:  # One of its variables has no value yet.
            return []
        return [*used.nonlocals.items(), *used.globals.items()]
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


class _Pickler(cloudpickle.Pickler):
    """The functions that rebuild objects are local, so that a stored job holds their code and needs no name here."""

    first_module = ""
    last_object: Any = None

    def reducer_override(self, obj: Any) -> Any:
        self.last_object = obj
        if isinstance(obj, _CACHED) and (obj.__module__ == "__main__" or "<locals>" in repr(obj.__wrapped__)):
            options = obj.cache_parameters()
            return (lambda inner: functools.lru_cache(**options)(inner)), (obj.__wrapped__,)
        if isinstance(obj, _loaded_class("torch.nn", "Module")):
            self.first_module = self.first_module or type(obj).__name__
        if isinstance(obj, base := _loaded_class("transformers.modeling_utils", "PreTrainedModel")):

            def new_model(kind: Any, config: Any) -> Any:
                # The constructor registers the class, without which the model returns no hidden states.
                base.__init__(kind.__new__(kind), copy.deepcopy(config))
                return kind.__new__(kind)

            return new_model, (type(obj), obj.config), obj.__getstate__()
        return super().reducer_override(obj)


def _loaded_class(module: str, name: str) -> Any:
    return getattr(sys.modules.get(module), name, ())
