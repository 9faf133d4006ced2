"""Loads policy classes that were saved by value, because they were defined in a notebook or a script."""

import dataclasses
import inspect
import pickle
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError

SUFFIX: Final = ".pickle"


def is_pickled(kind: str) -> bool:
    """Return whether a policy is named as `FILE.pickle:Class`. A module's name has no slash."""
    file = kind.rpartition(":")[0]
    return file.endswith(SUFFIX) and "/" in file


def load_file(kind: str) -> Any:
    """Return the `PolicyEntry` at `FILE.pickle:Class`. This runs code from the file. Raises UserError."""
    file = Path(kind.rpartition(":")[0])
    try:
        return dataclasses.replace(load_entry(file.read_bytes()), kind=kind)
    except Exception as error:  # a damaged pickle raises anything
        raise UserError(
            f"{file}: cannot be loaded ({type(error).__name__}: {error}); run the sweep again in this "
            "environment, or save the class in a module and name it as module:Class"
        ) from error


def load_entry(pickled: bytes) -> Any:
    """Return a pickled `PolicyEntry`, with the field types that were evaluated when it was saved."""
    entry, types = pickle.loads(pickled)
    for cls, hints in types:
        for field in dataclasses.fields(cls):
            field.type = hints[field.name]
            if field.name in inspect.get_annotations(cls):
                cls.__annotations__[field.name] = field.type
    return entry
