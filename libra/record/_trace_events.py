# pyright: standard
"""Builds the entries of Google's Trace Event Format from frames, a whole column at a time.

A run of 100,000 turns has half a million entries, so none becomes a dictionary.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pandas as pd

from libra.record.frames import Frame

_ORDER: Final = {"M": 0, "e": 1, "C": 3, "s": 3, "f": 4}
"""At the same time an interval ends before the next begins. Counters and flows follow what they belong to."""


@dataclass(frozen=True, slots=True)
class Entries:
    """Entries as JSON texts, with the time and the rank by which each is sorted."""

    texts: list[str]
    times_us: npt.NDArray[np.float64]
    ranks: npt.NDArray[np.int64]


def entries(phase: str, at_s: Any, args: Frame | None = None, *, rank: Any = None, **fields: Any) -> Entries:
    """Return an entry for each time. A field is one value for all of them, or a column."""
    times_us = microseconds(at_s)
    if not len(times_us):
        return Entries([], times_us, np.zeros(0, np.int64))
    columns = {name: np.asarray(each) if np.ndim(each) else each for name, each in fields.items()}
    texts = _objects(pd.DataFrame({"ph": phase, "ts": times_us, **columns}))
    if args is not None:
        texts = [f'{head[:-1]},"args":{tail}}}' for head, tail in zip(texts, _objects(args), strict=True)]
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
    ids = np.arange(len(spans)).astype(str)
    is_instant = microseconds(end_s) <= microseconds(start_s)
    return [
        entries("b", start_s, args, id=ids, **fields),
        entries("e", np.maximum(start_s, end_s), id=ids, rank=np.where(is_instant, 3, _ORDER["e"]), **fields),
    ]


def microseconds(seconds: Any) -> npt.NDArray[np.float64]:
    """Return times as the format has them."""
    return np.round(np.asarray(seconds, np.float64) * 1e6, 3)


def as_json(parts: Iterable[Entries]) -> str:
    """Return the trace's JSON object. Its entries are sorted by time, so equal runs give equal texts."""
    parts = list(parts)
    texts = [text for each in parts for text in each.texts]
    keys = [np.concatenate([each.ranks for each in parts]), np.concatenate([each.times_us for each in parts])]
    ordered = ",\n".join([texts[place] for place in np.lexsort(keys).tolist()])
    return f'{{"displayTimeUnit":"ms","traceEvents":[\n{ordered}\n]}}\n'


def _objects(frame: Frame) -> list[str]:
    return frame.to_json(orient="records", lines=True, double_precision=3).splitlines()
