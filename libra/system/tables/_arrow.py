# pyarrow ships no types: what comes out of it is unknown to the type checker in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportMissingTypeStubs=false
"""Converts numbers between Arrow and NumPy. Arrow's own conversions import pandas."""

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
    return pa.Array.from_buffers(
        pa.float64(), len(values), [None, pa.py_buffer(np.ascontiguousarray(values))]
    )
