"""Per-row checksums for a run's `events` and `actions` tables, used to find a modified row.

They detect accidents (a hand-edited column, rows lost or swapped by a tool), not tampering.

Each cell is converted to a 64-bit integer and multiplied by its column's odd weight. The checksum is the sum
of these products modulo 2^64, computed in one pass over a batch. Changing one cell always changes the
checksum, because odd weights are invertible, and changing several almost certainly does.
"""

import hashlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

Words = npt.NDArray[np.uint64]


def text_word(text: str) -> int:
    """Hash a string to a 64-bit integer, using the first eight bytes of its SHA-256."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "little")


def weight(column: str) -> np.uint64:
    """Return a column's odd 64-bit multiplier in the row checksum."""
    return np.uint64(text_word(f"weight of {column}") | 1)


def number_words(values: npt.NDArray[Any]) -> Words:
    """Reinterpret int64, float64 or bool values as uint64 bit patterns."""
    if values.dtype == np.bool_:
        return values.astype(np.uint64)
    return np.ascontiguousarray(values).view(np.uint64)


def table_sums(numbers: npt.NDArray[Any]) -> Words:
    """Return each row's checksum, the weighted sum of its fields, for a structured array."""
    names = numbers.dtype.names or ()
    weights = np.array([weight(name) for name in names], dtype=np.uint64)
    # If all fields are 64-bit, one matrix product suffices.
    if names and numbers.dtype.itemsize == 8 * len(names):
        return numbers.view(np.uint64).reshape(len(numbers), len(names)) @ weights
    total = np.zeros(len(numbers), dtype=np.uint64)
    for name, factor in zip(names, weights, strict=True):
        total += number_words(numbers[name]) * factor
    return total


def text_words(codes: npt.NDArray[np.int32], texts: Sequence[str]) -> Words:
    """Return the 64-bit hash of each value in a dictionary-encoded string column."""
    return np.array([text_word(text) for text in texts], dtype=np.uint64)[codes]


def list_words(values: Sequence[tuple[float, ...]]) -> Words:
    """Return the 64-bit hash of each tuple of numbers."""
    return np.array([text_word(repr(value)) for value in values], dtype=np.uint64)
