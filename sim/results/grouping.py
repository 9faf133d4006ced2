"""Groups a sweep's result rows by the values of selected sweep axes."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # This import loads pandas, which a run's summary does not need.
    from libra.record.frames import Frame


def grouped(frame: "Frame", axes: Sequence[str]) -> list[tuple[dict[str, str], "Frame"]]:
    """Return each combination of values of `axes` with its rows, in the frame's order.

    Without axes, all rows form one group.
    """
    groups = frame.groupby(list(axes), sort=False) if axes else [((), frame)]
    return [(dict(zip(axes, map(str, key), strict=True)), part) for key, part in groups]
