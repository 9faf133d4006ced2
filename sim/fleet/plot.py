"""A timeline plot of GPU ownership, with a lane per GPU, a colour per pipeline and training darker."""

from collections.abc import Sequence
from typing import Final

import matplotlib.colors as mcolors
import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import PolyCollection
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from libra.fleet.gpus import gpu_ids
from libra.record.fleet_runs.timeline import Slice, Use
from libra.results.plots.fonts import legible
from libra.results.plots.style import IDLE, PALETTE, empty, legend_below, note, place, styled

MAX_LANES: Final = 64
"""The maximum number of GPUs drawn. Larger pools show every n-th GPU."""

_SHADES: Final = {Use.TRAINING: -0.35, Use.SERVING: 0.25, Use.AWAKE: 0.75}
"""How far each GPU use's colour is blended towards black (negative) or white (positive)."""
_MOVING: Final = "#777777"


@styled
def plot_gpus(
    slices: Sequence[Slice], num_gpus: int, end_s: float, *, title: str = "", ax: Axes | None = None
) -> Figure:
    """Plot which pipeline used each GPU, and for what, from the start of the run until `end_s`."""
    width, stride = 9.5, -(-num_gpus // MAX_LANES)
    lanes = range(0, num_gpus, stride)
    figure, ax = place(ax, width, 1.6 + 0.075 * len(lanes))
    if not slices:
        empty(ax, "no GPU was allocated")
        return figure
    names = list(dict.fromkeys(one.pipeline_id for one in slices))
    colours = {name: PALETTE[index % len(PALETTE)] for index, name in enumerate(names)}
    boxes: list[list[tuple[float, float]]] = []
    fills: list[object] = []
    for one in slices:
        fill = _shade(colours[one.pipeline_id], _SHADES[one.use]) if one.use in _SHADES else _MOVING
        for gpu in gpu_ids(one.gpus):
            if gpu % stride == 0:
                low = gpu / stride
                boxes.append([(x, y) for x, y in _corners(one.begin_s, one.end_s, low)])
                fills.append(fill)
    ax.set_facecolor(IDLE)
    ax.add_collection(PolyCollection(boxes, facecolors=fills, linewidths=0))  # type: ignore[arg-type]
    ax.set_xlim(0.0, end_s)
    ax.set_ylim(len(lanes), 0.0)
    ticks = np.arange(0, len(lanes), max(1, 8 // stride))
    ax.set_yticks(ticks, [str(tick * stride) for tick in ticks])
    ax.set_xlabel("time [s]")
    ax.set_ylabel("GPU")
    ax.set_title(legible(title) or "Who had which GPU")
    note(
        ax,
        "dark: training; light: rollout; pale: engines without work"
        + (f"; every {stride}th GPU" * (stride > 1)),
    )
    patches = [Patch(color=_shade(colours[name], 0.0)) for name in names]
    patches += [Patch(color=_MOVING), Patch(color=IDLE)]
    legend_below(figure, patches, [*names, "starting, waking, sleeping, stopping", "idle"], width, ax)
    return figure


def _corners(begin_s: float, end_s: float, low: float) -> list[tuple[float, float]]:
    high = low + 0.9
    return [(begin_s, low), (end_s, low), (end_s, high), (begin_s, high)]


def _shade(colour: str, towards: float) -> tuple[float, float, float]:
    """Blend a colour with white, or with black if `towards` is negative."""
    goal = 1.0 if towards > 0 else 0.0
    red, green, blue = (part + (goal - part) * abs(towards) for part in mcolors.to_rgb(colour))
    return red, green, blue
