# pyright: standard
"""Decides how the data of user code is hashed, such as arrays, models and clients, and what can be copied."""

import os
import pickle
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from types import ModuleType, SimpleNamespace
from typing import Any, Final

import cloudpickle

from libra.usercode.lazy_imports import LAZY_IMPORT
from libra.usercode.portable import SourcePickler

_PER_PROCESS_OBJECTS: Final = (("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("os", "environ"))
"""Per-process global objects, which are hashed by name and never copied."""
_SAMPLED_WEIGHTS: Final = 2**16
"""The maximum number of evenly spaced values hashed per weight tensor, since a model may have billions."""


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
        return reduced_parts(item.__reduce_ex__(4))
    except Exception:  # Unpicklable classes can raise any exception.
        if isinstance(item, Mapping):
            return ["mapping", type(item), *item.items()]
    with suppress(Exception):  # Some classes, such as regex patterns, are pickled through a dispatch table.
        return reduced_parts(cloudpickle.Pickler.dispatch_table[type(item)](item))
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


class _Trial(SourcePickler):
    def reducer_override(self, obj: Any) -> Any:
        if is_model(obj):
            raise pickle.PicklingError("a model")
        if isinstance(
            obj, (ModuleType, LAZY_IMPORT)
        ):  # A snapshot checks each of a module's globals separately.
            return str, ()
        return super().reducer_override(obj)


def reduced_parts(reduced: Any) -> list[Any]:
    """Return a type label followed by the components of a reduce value, for hashing."""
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
