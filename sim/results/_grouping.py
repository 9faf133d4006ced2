"""Splits the cells of a sweep by the points of some axes."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # It loads pandas, which a run's summary does not need.
    from libra.record.frames import Frame


def grouped(frame: "Frame", axes: Sequence[str]) -> list[tuple[dict[str, str], "Frame"]]:
    """Return each combination of points with its rows, in the frame's order. Without axes there is one group."""
    groups = frame.groupby(list(axes), sort=False) if axes else [((), frame)]
    return [(dict(zip(axes, map(str, key), strict=True)), part) for key, part in groups]
