# pyright: standard
"""How every figure looks, and figures that show themselves in a notebook without pyplot.

Guarantees that drawing leaves matplotlib's global state as it was (no pyplot; settings hold for the drawing
alone), so a figure looks the same whatever the reader's own settings, and that equal figures give equal PNG
bytes on one machine (no date, no version in the file).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import wraps
from io import BytesIO
from math import ceil
from textwrap import fill
from typing import Any, Final, ParamSpec, TypeVar, cast

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.text import Text
from matplotlib.transforms import ScaledTranslation

from libra.record.results._arguments import refuse
from libra.record.results._plots import inline
from libra.record.results._plots.fonts import DEFAULT_FAMILY, legible, restore_characters, use_fallback_fonts

P = ParamSpec("P")
R = TypeVar("R")

PALETTE: Final = ("#0072B2", "#E69F00", "#009E73", "#CC79A7", "#D55E00", "#56B4E9", "#000000", "#8C6D1F")
"""M. Okabe and K. Ito, "Color Universal Design" (2008), told apart with any colour vision; yellow, too pale on
white, is an ochre here."""
LINES: Final = ("-", "--", "-.", ":")
RUNNING, WAITING, PAUSED, IDLE = "#0072B2", "#E69F00", "#CC79A7", "#D9D9D9"
MUTED: Final = "#555555"
DPI: Final = 130

_SETTINGS: Final[Any] = {
    "font.family": [DEFAULT_FAMILY, "sans-serif"],  # the second is for viewers of SVG files
    "font.size": 9.0,
    "axes.titlesize": 10.0,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.facecolor": "white",
    "axes.edgecolor": "#444444",
    "axes.grid": False,
    "axes.axisbelow": True,
    "grid.color": "#E3E3E3",
    "grid.linewidth": 0.6,
    "legend.frameon": False,
    "legend.fontsize": 8.5,
    "figure.facecolor": "white",
    "figure.autolayout": False,
    "figure.constrained_layout.use": False,
    "xtick.labelsize": 8.5,
    "ytick.labelsize": 8.5,
    "savefig.facecolor": "white",
    "text.usetex": False,
    "text.parse_math": False,  # labels are users' text, in which $ is a character
    "axes.formatter.use_mathtext": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "libra",
}


class Chart(Figure):
    """A figure that a notebook shows once: as a cell's last value, or when the cell ends."""

    def _ipython_display_(self) -> None:
        inline.show(png_bytes(self))

    def _repr_png_(self) -> bytes:
        return png_bytes(self)


def styled(draw: Callable[P, R]) -> Callable[P, R]:
    """Hold the house settings while `draw` runs."""

    @wraps(draw)
    def drawn(*args: P.args, **kwargs: P.kwargs) -> R:
        with mpl.rc_context(_SETTINGS):
            result = draw(*args, **kwargs)
            if isinstance(result, Figure):
                use_fallback_fonts(result)
            if isinstance(result, Chart):
                inline.show_after_cell(result)
            return result

    return drawn


def new_chart(width_in: float, height_in: float) -> Chart:
    """An empty figure of that size in inches, laid out so that nothing is cut off."""
    figure = Chart(figsize=(width_in, height_in), dpi=DPI, layout="constrained")
    FigureCanvasAgg(figure)
    return figure


def place(ax: Axes | None, width_in: float, height_in: float) -> tuple[Figure, Axes]:
    """The caller's axes and their figure, or those of a new figure."""
    if ax is None:
        figure = new_chart(width_in, height_in)
        return figure, figure.add_subplot()
    if not isinstance(cast(object, ax), Axes):
        refuse("ax", ax, "give one matplotlib Axes")
    figure = ax.get_figure(root=True)
    assert isinstance(figure, Figure), "the axes belong to no figure"
    _keep_text_plain(ax)
    return figure, ax


def panels(
    ax: Any, heights_in: Sequence[float], width_in: float, num_columns: int = 1
) -> tuple[Figure, list[Axes]]:
    """Return a figure and its axes, row by row. ax: None, one for each panel, or one whose place they divide."""
    count = len(heights_in) * num_columns
    if ax is None:
        ax = new_chart(width_in, 0.8 + sum(heights_in)).add_subplot()
    given: list[Any] = np.ravel(np.asarray(ax, dtype=object)).tolist()
    if len(given) not in (1, count) or not all(isinstance(each, Axes) for each in given):
        refuse("ax", ax, f"give one matplotlib Axes, or {count} of them")
    figure = place(given[0], width_in, 0.0)[0]
    if len(given) < count:
        if (whole := given[0].get_subplotspec()) is None:
            refuse("ax", ax, f"give an Axes from plt.subplots, or {count} of them")
        grid = whole.subgridspec(len(heights_in), num_columns, height_ratios=heights_in)
        given[0].set_subplotspec(grid[0])
        given += [given[0].figure.add_subplot(grid[number]) for number in range(1, count)]
    for each in given:
        _keep_text_plain(each)
    return figure, given


def _keep_text_plain(ax: Axes) -> None:
    """The caller's axes were made under other settings, by which a `$` in a name would begin a formula."""
    for text in ax.findobj(Text):
        text.set_parse_math(False)


@styled
def fix_layout(figure: Figure) -> None:
    """Lay the figure out once and for all. While it has a layout engine, each file costs a second drawing."""
    if engine := figure.get_layout_engine():
        engine.execute(figure)
    figure.set_layout_engine(None)


@styled
def png_bytes(figure: Figure) -> bytes:
    """The figure as PNG."""
    inline.withdraw(figure)
    out = BytesIO()
    figure.savefig(out, format="png", dpi=DPI, metadata={"Software": None})
    return out.getvalue()


@styled
def svg_bytes(figure: Figure) -> bytes:
    """The figure as SVG. Its text stays text, which the viewer draws with its own fonts."""
    inline.withdraw(figure)
    out = BytesIO()
    figure.savefig(out, format="svg", dpi=DPI, metadata={"Date": None, "Creator": None})
    return restore_characters(out.getvalue().decode()).encode()


def colours_of(names: Iterable[str]) -> dict[str, str]:
    """A colour for each name by its position, so that figures of a subset can keep them."""
    return {name: PALETTE[number % len(PALETTE)] for number, name in enumerate(names)}


def line_styles() -> Iterator[tuple[str, str]]:
    """(colour, dash) pairs; the dash changes when the colours have all been used."""
    number = 0
    while True:
        yield PALETTE[number % len(PALETTE)], LINES[number // len(PALETTE) % len(LINES)]
        number += 1


def legend_below(
    figure: Figure, handles: list[Any], labels: list[str], width_in: float, ax: Axes | None = None
) -> None:
    """A legend under the axes, where it covers nothing; as many columns as the longest label leaves room for.

    ax: the axes that get the legend if the figure is the caller's, which may hold other plots.
    """
    labels = [legible(label) for label in labels]
    under = None if isinstance(figure, Chart) else ax
    if under is not None:
        width_in = under.get_position().width * figure.get_figwidth()
    longest = max((len(label) for label in labels), default=1)
    fitting = max(1, int(width_in * 15 / (longest + 9)))  # 15 characters an inch, 9 for the handle
    rows = ceil(len(labels) / fitting) or 1
    columns = ceil(len(labels) / rows) or 1
    if under is None:
        figure.legend(handles, labels, loc="outside lower center", ncols=columns)
        return
    below = under.transAxes + ScaledTranslation(0, -0.45, figure.dpi_scale_trans)
    under.legend(
        handles, labels, loc="upper center", bbox_to_anchor=(0.5, 0), bbox_transform=below, ncols=columns
    )


def label_rows(ax: Axes, positions: Iterable[float], names: Iterable[str]) -> None:
    """Name the rows of a horizontal plot. Long names wrap, so that they leave room for the axes."""
    ax.set_yticks(list(positions), [legible(fill(name, 44, max_lines=2, placeholder="…")) for name in names])
    ax.tick_params(axis="y", length=0)


def note(ax: Axes, text: str) -> None:
    """A muted remark over the axes, right of the title."""
    ax.set_title(text, loc="right", fontsize=8, fontweight="normal", color=MUTED)


def empty(ax: Axes, text: str) -> None:
    """Say in the axes why there is nothing to see."""
    ax.text(0.5, 0.5, text, transform=ax.transAxes, ha="center", va="center", color=MUTED)
    ax.set_xticks([])
    ax.set_yticks([])
