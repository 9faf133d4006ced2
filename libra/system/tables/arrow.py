# pyarrow has no type stubs, so the type checker cannot infer its return types.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportMissingTypeStubs=false
"""Conversions between Arrow and NumPy or lists that, unlike Arrow's own, do not import pandas."""

from collections.abc import Mapping, Sequence
from importlib import import_module
from itertools import chain
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa


def to_numbers(array: Any, dtype: type[np.generic] | None = None) -> npt.NDArray[Any]:
    """Return a read-only NumPy view of an Arrow array, which must have no nulls, and `dtype` if given."""
    dtype = dtype or array.type.to_pandas_dtype()
    if not len(array):
        return np.zeros(0, dtype)
    return np.frombuffer(array.buffers()[1], dtype, array.offset + len(array))[array.offset :]


def from_numbers(values: npt.NDArray[Any], is_null: npt.NDArray[np.bool_] | None = None) -> Any:
    """Convert NumPy numbers or booleans to an Arrow array, keeping NaN as NaN rather than null."""
    kind = pa.from_numpy_dtype(values.dtype)
    data = _bitmap(values) if values.dtype == np.bool_ else pa.py_buffer(np.ascontiguousarray(values))
    return pa.Array.from_buffers(kind, len(values), [_validity(is_null), data])


def from_texts(texts: Sequence[str]) -> Any:
    """Convert strings to an Arrow array."""
    encoded = [text.encode() for text in texts]
    offsets = _offsets([len(each) for each in encoded])
    return pa.Array.from_buffers(pa.string(), len(encoded), [None, offsets, pa.py_buffer(b"".join(encoded))])


def from_lists(by_row: Mapping[int, Sequence[Any]], num_rows: int, kind: Any) -> Any:
    """Build an Arrow array of numeric lists of type `kind`, from a usually sparse mapping of rows.

    Rows that are absent from `by_row` are null.
    """
    rows = sorted(by_row)
    is_null = np.ones(num_rows, np.bool_)
    is_null[rows] = False
    lengths = np.zeros(num_rows, np.int32)
    lengths[rows] = [len(by_row[row]) for row in rows]
    items = chain.from_iterable(by_row[row] for row in rows)
    numbers = from_numbers(np.fromiter(items, kind.value_type.to_pandas_dtype()))
    return pa.Array.from_buffers(kind, num_rows, [_validity(is_null), _offsets(lengths)], children=[numbers])


def compute() -> Any:
    """Lazily import and return `pyarrow.compute`, which saves 0.1 s in runs that read no table."""
    return import_module("pyarrow.compute")


def _offsets(lengths: list[int] | npt.NDArray[np.int32]) -> Any:
    offsets = np.zeros(len(lengths) + 1, np.int32)
    offsets[1:] = np.cumsum(lengths)
    return pa.py_buffer(offsets)


def _validity(is_null: npt.NDArray[np.bool_] | None) -> Any:
    return _bitmap(~is_null) if is_null is not None and is_null.any() else None


def _bitmap(flags: npt.NDArray[np.bool_]) -> Any:
    return pa.py_buffer(np.packbits(flags, bitorder="little"))
