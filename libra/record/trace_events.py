# pyright: standard
"""Builds events in Google's Trace Event Format from DataFrames, a whole column at a time.

A run of 100,000 turns has half a million events, so no Python object is created per event.
"""

import io
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute

from libra.record.frames import Frame

_compute: Any = pyarrow.compute  # Its functions are generated, so they have no type hints.
_TEXT: Final = pa.large_string()
_BLOCK_EVENTS: Final = 20_000
"""The events that are joined at a time. Joining all would hold several copies of a file of over 100 MB."""
_PHASE_RANKS: Final = {"M": 0, "e": 1, "C": 3, "s": 3, "f": 4}
"""The sort rank of each trace event phase, which breaks ties between equal timestamps.

An interval ends before the next begins, and counters and flows follow the events they belong to.
"""


@dataclass(frozen=True, slots=True)
class Entries:
    """A batch of JSON-encoded trace events, with timestamps and tie-breaking ranks for sorting."""

    texts: pa.Array
    times_us: npt.NDArray[np.float64]
    ranks: npt.NDArray[np.int64]


def entries(phase: str, at_s: Any, args: Frame | None = None, *, rank: Any = None, **fields: Any) -> Entries:
    """Build one trace event of type `phase` (such as "X") for each time in `at_s`.

    Each of `fields` is either one value for all events, or a column with a value per event.
    """
    times_us = microseconds(at_s)
    if not len(times_us):
        return Entries(pa.array([], _TEXT), times_us, np.zeros(0, np.int64))
    pieces = _member_fragments({"ph": phase, "ts": times_us, **fields})
    if args is not None:
        pieces += [',"args":{', *_member_fragments({str(name): args[name] for name in args}), "}"]
    texts = _concat_fragments(["{", *pieces, "}"])
    ranks = np.broadcast_to(_PHASE_RANKS.get(phase, 2) if rank is None else rank, len(texts))
    return Entries(texts, times_us, ranks)


def slices(spans: Frame, args: Frame | None = None, **fields: Any) -> Entries:
    """Build complete ("X") trace events for non-overlapping (start, end) `spans` on a track."""
    start_s, end_s = spans.to_numpy(np.float64).T
    lengths_us = np.maximum(0.0, microseconds(end_s) - microseconds(start_s))
    return entries("X", start_s, args, dur=lengths_us, **fields)


def overlapping(spans: Frame, args: Frame, **fields: Any) -> list[Entries]:
    """Build async begin and end trace events for (start, end) `spans` that may overlap."""
    start_s, end_s = spans.to_numpy(np.float64).T
    # Viewers treat a plain `id` as global, and would show the interval outside its process.
    ids = {"local": pa.array(np.arange(len(spans))).cast(_TEXT)}
    is_instant = microseconds(end_s) <= microseconds(start_s)
    return [
        entries("b", start_s, args, id2=ids, **fields),
        entries(
            "e",
            np.maximum(start_s, end_s),
            id2=ids,
            rank=np.where(is_instant, 3, _PHASE_RANKS["e"]),
            **fields,
        ),
    ]


def microseconds(seconds: Any) -> npt.NDArray[np.float64]:
    """Convert seconds to microseconds, the trace format's unit."""
    return np.round(np.asarray(seconds, np.float64) * 1e6, 3)


def as_json(parts: Iterable[Entries]) -> bytes:
    """Serialize trace events to JSON, sorted by time so that identical runs give identical output."""
    parts = list(parts)
    keys = [np.concatenate([each.ranks for each in parts]), np.concatenate([each.times_us for each in parts])]
    order, out = np.lexsort(keys), io.BytesIO()
    out.write(b'{"displayTimeUnit":"ms","traceEvents":[\n')
    for first in range(0, len(order), _BLOCK_EVENTS):
        block = _taken(parts, order[first : first + _BLOCK_EVENTS])
        as_list = pa.LargeListArray.from_arrays([0, len(block)], block)
        out.write(b",\n" if first else b"")
        out.write(_compute.binary_join(as_list, pa.scalar(",\n", _TEXT))[0].as_buffer())
    out.write(b"\n]}\n")
    return out.getvalue()


def _taken(parts: Sequence[Entries], rows: npt.NDArray[np.intp]) -> pa.Array:
    """Return these rows of the parts' texts. Arrow's own `take` would first copy all parts into one array."""
    firsts = np.cumsum([0, *(len(each.texts) for each in parts)])
    ascending = np.sort(rows)
    pieces = np.split(ascending, np.searchsorted(ascending, firsts[1:-1]))
    taken = [each.texts.take(own - first) for each, own, first in zip(parts, pieces, firsts, strict=False)]
    return pa.concat_arrays(taken).take(np.searchsorted(ascending, rows))


def _member_fragments(fields: Mapping[str, Any]) -> list[Any]:
    """Return the pieces of JSON text for `fields`: strings shared by all events, and per-event columns."""
    pieces: list[Any] = []
    for name, value in fields.items():
        pieces.append(f"{',' if pieces else ''}{json.dumps(name)}:")
        if isinstance(value, dict):
            pieces += ["{", *_member_fragments(value), "}"]
        else:
            pieces.append(json.dumps(value) if isinstance(value, str | int) else _as_json(value))
    return pieces


def _as_json(column: Any) -> pa.Array:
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


def _concat_fragments(pieces: Iterable[Any]) -> pa.Array:
    texts = [pa.scalar(each, _TEXT) if isinstance(each, str) else each for each in pieces]
    return _compute.binary_join_element_wise(*texts, pa.scalar("", _TEXT))
