# pyright: standard
"""Builds the entries of Google's Trace Event Format from frames, a whole column at a time.

A run of 100,000 turns has half a million entries, so none becomes a Python object.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute

from libra.record.frames import Frame

_compute: Any = pyarrow.compute  # Its functions are generated, and have no types.
_TEXT: Final = pa.large_string()
_ORDER: Final = {"M": 0, "e": 1, "C": 3, "s": 3, "f": 4}
"""At the same time an interval ends before the next begins. Counters and flows follow what they belong to."""


@dataclass(frozen=True, slots=True)
class Entries:
    """Entries as JSON texts, with the time and the rank by which each is sorted."""

    texts: pa.Array
    times_us: npt.NDArray[np.float64]
    ranks: npt.NDArray[np.int64]


def entries(phase: str, at_s: Any, args: Frame | None = None, *, rank: Any = None, **fields: Any) -> Entries:
    """Return an entry for each time. A field is one value for all of them, or a column."""
    times_us = microseconds(at_s)
    if not len(times_us):
        return Entries(pa.array([], _TEXT), times_us, np.zeros(0, np.int64))
    pieces = _members({"ph": phase, "ts": times_us, **fields})
    if args is not None:
        pieces += [',"args":{', *_members({str(name): args[name] for name in args}), "}"]
    texts = _joined(["{", *pieces, "}"])
    ranks = np.broadcast_to(_ORDER.get(phase, 2) if rank is None else rank, len(texts))
    return Entries(texts, times_us, ranks)


def slices(spans: Frame, args: Frame | None = None, **fields: Any) -> Entries:
    """Return complete events, for what a track does alone. spans: two columns, the start and the end."""
    start_s, end_s = spans.to_numpy(np.float64).T
    lengths_us = np.maximum(0.0, microseconds(end_s) - microseconds(start_s))
    return entries("X", start_s, args, dur=lengths_us, **fields)


def overlapping(spans: Frame, args: Frame, **fields: Any) -> list[Entries]:
    """Return pairs of async events, for intervals that overlap. spans: as for `slices`."""
    start_s, end_s = spans.to_numpy(np.float64).T
    # Viewers take a plain `id` as global, and would show the interval outside its process.
    ids = {"local": pa.array(np.arange(len(spans))).cast(_TEXT)}
    is_instant = microseconds(end_s) <= microseconds(start_s)
    return [
        entries("b", start_s, args, id2=ids, **fields),
        entries(
            "e", np.maximum(start_s, end_s), id2=ids, rank=np.where(is_instant, 3, _ORDER["e"]), **fields
        ),
    ]


def microseconds(seconds: Any) -> npt.NDArray[np.float64]:
    """Return times as the format has them."""
    return np.round(np.asarray(seconds, np.float64) * 1e6, 3)


def as_json(parts: Iterable[Entries]) -> str:
    """Return the trace's JSON object. Its entries are sorted by time, so equal runs give equal texts."""
    parts = list(parts)
    texts = pa.concat_arrays([each.texts for each in parts])
    keys = [np.concatenate([each.ranks for each in parts]), np.concatenate([each.times_us for each in parts])]
    as_list = pa.LargeListArray.from_arrays([0, len(texts)], texts.take(np.lexsort(keys)))
    ordered = _compute.binary_join(as_list, pa.scalar(",\n", _TEXT))[0].as_py()
    return f'{{"displayTimeUnit":"ms","traceEvents":[\n{ordered}\n]}}\n'


def _members(fields: Mapping[str, Any]) -> list[Any]:
    """Return the pieces between the braces of JSON objects: texts that all share, and columns of texts."""
    pieces: list[Any] = []
    for name, value in fields.items():
        pieces.append(f"{',' if pieces else ''}{json.dumps(name)}:")
        if isinstance(value, dict):
            pieces += ["{", *_members(value), "}"]
        else:
            pieces.append(json.dumps(value) if isinstance(value, str | int) else _as_json(value))
    return pieces


def _as_json(column: Any) -> pa.Array:
    """Return each value of a column as JSON."""
    values: Any = pa.array(column, from_pandas=True)
    if isinstance(values, pa.ChunkedArray):
        values = values.combine_chunks()
    if pa.types.is_floating(values.type):
        values = _compute.if_else(_compute.is_finite(values), _compute.round(values, 3), None)
    elif not pa.types.is_integer(values.type):
        coded: Any = _compute.dictionary_encode(values)
        escaped = pa.array(map(json.dumps, coded.dictionary.to_pylist()), _TEXT)
        values = escaped.take(coded.indices)
    return values.cast(_TEXT).fill_null("null")


def _joined(pieces: Iterable[Any]) -> pa.Array:
    texts = [pa.scalar(each, _TEXT) if isinstance(each, str) else each for each in pieces]
    return _compute.binary_join_element_wise(*texts, pa.scalar("", _TEXT))
