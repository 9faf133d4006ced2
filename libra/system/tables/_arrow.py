# pyarrow ships no types: what comes out of it is unknown to the type checker in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportMissingTypeStubs=false
"""Converts between Arrow and NumPy or lists. Arrow's own conversions import pandas."""

from collections.abc import Mapping, Sequence
from importlib import import_module
from itertools import chain
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa


def to_numbers(array: Any, dtype: type[np.generic]) -> npt.NDArray[Any]:
    """Return a read-only view of an array of this type that has no nulls."""
    if not len(array):
        return np.zeros(0, dtype)
    return np.frombuffer(array.buffers()[1], dtype, array.offset + len(array))[array.offset :]


def from_floats(values: npt.NDArray[np.float64]) -> Any:
    """Return an Arrow array of these numbers, in which nan stays nan."""
    return from_numbers(values)


def from_numbers(values: npt.NDArray[Any], is_null: npt.NDArray[np.bool_] | None = None) -> Any:
    """Return an Arrow array of these numbers or flags, in which nan stays nan."""
    kind = pa.from_numpy_dtype(values.dtype)
    data = _bitmap(values) if values.dtype == np.bool_ else pa.py_buffer(np.ascontiguousarray(values))
    return pa.Array.from_buffers(kind, len(values), [_validity(is_null), data])


def from_texts(texts: Sequence[str]) -> Any:
    """Return an Arrow array of these texts."""
    encoded = [text.encode() for text in texts]
    offsets = _offsets([len(each) for each in encoded])
    return pa.Array.from_buffers(pa.string(), len(encoded), [None, offsets, pa.py_buffer(b"".join(encoded))])


def from_lists(by_row: Mapping[int, Sequence[Any]], num_rows: int, kind: Any) -> Any:
    """Return an Arrow array of lists of numbers, whose type is `kind`. The other rows, usually most, are null."""
    rows = sorted(by_row)
    is_null = np.ones(num_rows, np.bool_)
    is_null[rows] = False
    lengths = np.zeros(num_rows, np.int32)
    lengths[rows] = [len(by_row[row]) for row in rows]
    items = chain.from_iterable(by_row[row] for row in rows)
    numbers = from_numbers(np.fromiter(items, kind.value_type.to_pandas_dtype()))
    return pa.Array.from_buffers(kind, num_rows, [_validity(is_null), _offsets(lengths)], children=[numbers])


def compute() -> Any:
    """Return `pyarrow.compute`, whose import takes a tenth of a second that a run without a table is spared."""
    return import_module("pyarrow.compute")


def _offsets(lengths: list[int] | npt.NDArray[np.int32]) -> Any:
    offsets = np.zeros(len(lengths) + 1, np.int32)
    offsets[1:] = np.cumsum(lengths)
    return pa.py_buffer(offsets)


def _validity(is_null: npt.NDArray[np.bool_] | None) -> Any:
    return _bitmap(~is_null) if is_null is not None and is_null.any() else None


def _bitmap(flags: npt.NDArray[np.bool_]) -> Any:
    return pa.py_buffer(np.packbits(flags, bitorder="little"))
