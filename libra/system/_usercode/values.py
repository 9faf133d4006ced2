# pyright: standard
"""Says what a value that users' code reads is made of, and whether it can be copied to another process."""

import os
import pickle
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from types import ModuleType, SimpleNamespace
from typing import Any, Final

import cloudpickle

_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")
_OF_THE_PROCESS: Final = (("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("os", "environ"))
"""Each process has its own of these objects, so they count by name, and are never copied."""
_SAMPLED_WEIGHTS: Final = 2**16
"""A model counts by this many evenly spaced values of each weight, since it may have billions."""


def parts_of(item: Any, *, is_own: bool) -> list[Any]:
    """Return a label and what a pickle of the object would hold. is_own: its class is the user's."""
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
            return ["wrapper", type(item), wrapped]  # a static or class method, or a cache
        if not is_own and _is_client(item):
            return ["opaque", type(item), *_public_settings(item)]
        return _reduced(item.__reduce_ex__(4))
    except Exception:  # any class may refuse in its own way
        if isinstance(item, Mapping):
            return ["mapping", type(item), *item.items()]
    with suppress(
        Exception
    ):  # Some classes, such as that of a regular expression, are pickled through a table.
        return _reduced(cloudpickle.Pickler.dispatch_table[type(item)](item))
    return ["opaque", type(item)]


def can_copy(value: Any) -> bool:
    """Return whether a value can be pickled, and holds no torch model."""
    try:
        with open(os.devnull, "wb") as nowhere:
            _Trial(nowhere).dump(value)
    except Exception:  # any class may refuse in its own way
        return False
    return True


def process_name(item: Any) -> tuple[str, str] | None:
    """Return the module and name of an object that each process has for itself, and None for any other."""
    for module, name in _OF_THE_PROCESS:
        if module in sys.modules and item is getattr(sys.modules[module], name, _OF_THE_PROCESS):
            return module, name
    return None


def is_model(item: Any) -> bool:
    """Return whether an object is a torch module."""
    return isinstance(item, loaded_class("torch.nn", "Module"))


def loaded_class(module: str, name: str) -> Any:
    """Return a library's class for `isinstance`. Nothing is an instance if the library is not loaded."""
    return getattr(sys.modules.get(module), name, ())


def sorted_alike(items: Iterable[Any]) -> list[Any]:
    """Sort any objects in the same order in every process."""
    return sorted(items, key=lambda item: _ADDRESS.sub("", repr(item)))


class _Trial(cloudpickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if is_model(obj):
            raise pickle.PicklingError("a model")
        if isinstance(obj, ModuleType):  # A snapshot decides for each of a module's globals separately.
            return str, ()
        return super().reducer_override(obj)


def _reduced(reduced: Any) -> list[Any]:
    if isinstance(reduced, str):
        return ["global", reduced]
    return ["object", *(tuple(each) if isinstance(each, Iterator) else each for each in reduced)]


def _is_client(item: Any) -> bool:
    """Return whether a library's object cannot be copied, and is more than a holder of the user's values."""
    is_holder = (callable(item) and not _models_of(item)) or isinstance(item, Collection | SimpleNamespace)
    return hasattr(item, "__dict__") and not is_holder and not can_copy(item)


def _models_of(item: Any) -> list[tuple[str, Any]]:
    return [(name, value) for name, value in getattr(item, "__dict__", {}).items() if is_model(value)]


def _public_settings(client: Any) -> list[tuple[str, Any]]:
    """A client's private pools change with use, and so do a pipeline's tokenizer and counters."""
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
    """A tensor's own pickle holds its address. Weights that are offloaded have no values."""
    if tensor.is_meta:
        return b""
    torch = sys.modules["torch"]
    values = tensor.detach().to_dense().flatten()[::step].cpu()
    return values.clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy().tobytes()
