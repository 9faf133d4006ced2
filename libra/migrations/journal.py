"""Reads version 1 of the write-ahead journal, which is a sequence of pickles."""

import contextlib
import pickle
from base64 import b64encode
from collections.abc import Iterator
from functools import cache
from io import BufferedReader
from typing import Any, Final, cast

_PICKLED_INFO_FIELDS: Final = (
    "world", "config", "seed", "exit_reason", "commit", "dirty", "calibration_id", "policies", "packages",
    "code_hash", "compiled", "notes", "cell",
)  # fmt: skip
"""The order of the `RunInfo` values, which were pickled as a list."""
_NUMBERS: Final = {("numpy", "dtype"), ("numpy", "scalar")}
"""All else that a journal may name, so that reading one executes no code."""


class _Pickled(dict[str, Any]):
    """A dict that replaces a Libra object when a journal is unpickled.

    It collects the class name and fields, as the current JSON format stores them.
    """

    def __new__(cls, *enum_value: str) -> Any:
        if enum_value:
            return enum_value[0]
        made = super().__new__(cls)
        # Set here, because `__setstate__` is not called for a class without fields.
        made["type"] = cls.__name__
        return made

    def __setstate__(self, state: Any) -> None:
        if isinstance(state, list):
            self.clear()
            self.update(zip(_PICKLED_INFO_FIELDS, cast(list[Any], state), strict=True))
        else:  # The state of a class with slots is (None, values).
            self.update(state[1])


@cache
def _placeholder_class(name: str) -> type:
    return type(name, (_Pickled,), {})


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if module.startswith("libra."):
            return _placeholder_class(name)
        if (module.partition(".")[0], name) not in _NUMBERS:
            raise ValueError(f"it names {module}.{name}")
        return super().find_class(module, name)


def pickled_entries(file: BufferedReader) -> Iterator[Any]:
    """Yield the header and the steps, as version 2 stores them."""
    with contextlib.suppress(EOFError, pickle.UnpicklingError):  # The last entry may be truncated.
        info, files = _Unpickler(file).load()
        yield {"info": info, "files": {name: b64encode(each).decode() for name, each in files.items()}}
        while True:
            yield _Unpickler(file).load()


def is_pickled(file: BufferedReader) -> bool:
    """Return whether a journal has version 1, without consuming any of it."""
    return file.peek(1).startswith(pickle.PROTO)
