# pyright: standard
"""The shared plot style and layout helpers, and figures that display in notebooks without pyplot.

Drawing leaves matplotlib's global settings unchanged: pyplot is unused, and settings apply only while drawing.
Figures follow the user's style: apart from `_FORCED_RC`, Libra's style replaces only matplotlib's defaults. Reports
use Libra's style alone and embed no date or version, so equal figures give identical PNG bytes on one machine.

A character that matplotlib's font lacks, as in Chinese, is taken from an installed font, instead of appearing as an
empty box. If no font has it, a bitmap shows its code point, as in ⟨957F⟩, and an SVG file keeps the character for
the viewer to draw.

A Jupyter cell's charts are displayed when the cell ends, as by pyplot's inline backend. The charts are not
registered with pyplot, so `plt.show()` ignores them. Charts that the cell has already displayed or exported are
skipped.
"""

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cache, wraps
from importlib import import_module
from io import BytesIO
from itertools import cycle
from typing import Any, Final, cast

import matplotlib as mpl
import numpy as np
from matplotlib import font_manager
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.colors import to_hex, to_rgb
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.ft2font import FT2Font
from matplotlib.rcsetup import cycler
from matplotlib.text import Text
from matplotlib.transforms import ScaledTranslation, blended_transform_factory

from libra.results.arguments import refuse
from libra.results.plots import label_layout
from libra.results.plots.label_layout import Labels, labels_of

_DEFAULT_FAMILY: Final = "DejaVu Sans"
"""The default font, which ships with matplotlib and is therefore available on every machine."""

PALETTE: Final = ("#0072B2", "#E69F00", "#009E73", "#CC79A7", "#D55E00", "#56B4E9", "#000000", "#8C6D1F")
"""The colour-blind-safe palette of M. Okabe and K. Ito, "Color Universal Design" (2008). Ochre replaces its
yellow, which is too pale on white.
"""
LINES: Final = ("-", "--", "-.", ":")
RUNNING, WAITING, PAUSED, IDLE = "#0072B2", "#E69F00", "#CC79A7", "#D9D9D9"
MUTED: Final = "#555555"
_DPI: Final = 130

_FONT_PT: Final = 9.0
_NARROWEST_PANEL_IN: Final = 2.6

_OWN_FIGURE_RC: Final[Any] = {
    "font.family": [_DEFAULT_FAMILY, "sans-serif"],  # The second entry is for SVG viewers.
    "font.size": _FONT_PT,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.edgecolor": "#444444",
    "axes.axisbelow": True,
    "axes.prop_cycle": cycler(color=PALETTE),
    "grid.color": "#E3E3E3",
    "grid.linewidth": 0.6,
}
"""The rcParams for figures that Libra creates, each applied only if the user has not changed it."""
_SIZES: Final = {
    "axes.titlesize": 10.0,
    "legend.fontsize": 8.5,
    "xtick.labelsize": 8.5,
    "ytick.labelsize": 8.5,
}
"""The font sizes for figures that Libra creates, at the base size `_FONT_PT`. The user's settings override them."""
_COMPACT: Final[Any] = {
    "legend.frameon": False,
    "legend.handlelength": 1.5,
    "legend.handletextpad": 0.5,
    "legend.columnspacing": 1.2,
    "legend.labelspacing": 0.3,
    "legend.borderpad": 0.2,
    "legend.borderaxespad": 0.2,
    "axes.prop_cycle": cycler(color=PALETTE),
}
"""The legend and colour rcParams that also apply when drawing into the user's own figures."""
_FORCED_RC: Final[Any] = {
    "figure.autolayout": False,
    "figure.constrained_layout.use": False,
    "text.usetex": False,
    "text.parse_math": False,  # Labels are user text, in which $ is literal.
    "axes.formatter.use_mathtext": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "libra",
}

_pending: list[object] = []


def legible(text: str) -> str:
    """Replace each character that no installed font can draw with its code point, as in ⟨957F⟩."""
    return "".join(char if char == "\n" or _family_of(char) else f"⟨{ord(char):04X}⟩" for char in text)


def _restore_characters(svg: str) -> str:
    """Turn the code point placeholders from `legible` back into characters, if they are printable."""

    def restored(found: re.Match[str]) -> str:
        char = chr(int(found[1], 16))
        return char if char.isprintable() and not char.isascii() else found[0]

    return re.sub(r"⟨([0-9A-F]{4,5})⟩", restored, svg)


def _use_fallback_fonts(figure: Figure) -> None:
    """Add fallback fonts to each text in the figure that has characters the default font lacks."""
    for text in figure.findobj(Text):
        families = {_family_of(char) for char in text.get_text()} - {_DEFAULT_FAMILY, ""}
        if families:
            own = [each for each in text.get_fontfamily() if each != "sans-serif"]
            text.set_fontfamily(list(dict.fromkeys([*own, _DEFAULT_FAMILY, *sorted(families), "sans-serif"])))


@cache
def _family_of(char: str) -> str:
    """Return a font family that can draw the character, or an empty string if there is none."""
    if not char.isprintable() and not char.isspace():
        return ""
    default = font_manager.get_font(font_manager.findfont(_DEFAULT_FAMILY))
    if char == "\n" or default.get_char_index(ord(char)):
        return _DEFAULT_FAMILY
    for path in _installed_fonts():
        try:
            font = FT2Font(path)
            if font.scalable and font.get_char_index(ord(char)) and not _is_placeholder(font):
                _register(path)
                return font.family_name
        except (OSError, RuntimeError):
            continue  # FreeType cannot read this font.
    return ""


def _is_placeholder(font: FT2Font) -> bool:
    """Return whether this is a last-resort font, which draws a box for every character."""
    return "lastresort" in font.family_name.lower().replace(" ", "")


@cache
def _installed_fonts() -> list[str]:
    """Return the paths of the system's fonts, regular faces first.

    matplotlib's own font list is cached, and so misses recently installed fonts.
    """
    return sorted(font_manager.findSystemFonts(), key=lambda path: ("regular" not in path.lower(), path))


@cache
def _register(path: str) -> None:
    font_manager.fontManager.addfont(path)


class Chart(Figure):
    """A figure that a notebook displays once, either as a cell's last value or when the cell ends."""

    def _ipython_display_(self) -> None:
        show(png_bytes(self))

    def _repr_png_(self) -> bytes:
        return png_bytes(self)


def styled[**P, R](draw: Callable[P, R]) -> Callable[P, R]:
    """Decorate a plot function to apply Libra's style and wrap long texts to fit the figure."""

    @wraps(draw)
    def drawn(*args: P.args, **kwargs: P.kwargs) -> R:
        with _settings(is_users_figure=any(map(_contains_axes, (*args, *kwargs.values())))):
            result = draw(*args, **kwargs)
            if isinstance(result, Figure):
                _fit(result)
                _use_fallback_fonts(result)
            if isinstance(result, Chart):
                _show_after_cell(result)
            return result

    return drawn


def house_style[**P, R](write: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function to ignore the user's rcParams, so that its files look the same for everyone."""

    @wraps(write)
    def written(*args: P.args, **kwargs: P.kwargs) -> R:
        with mpl.rc_context():
            mpl.rcdefaults()
            return write(*args, **kwargs)

    return written


def _contains_axes(argument: object) -> bool:
    first = next(iter(np.ravel(argument)), None) if isinstance(argument, np.ndarray) else argument
    first = first[0] if isinstance(first, list | tuple) and first else first
    return isinstance(first, Axes)


def _settings(*, is_users_figure: bool) -> AbstractContextManager[None]:
    house = dict(_COMPACT)
    if not is_users_figure:
        scale = 1.0 if _is_default("font.size") else mpl.rcParams["font.size"] / _FONT_PT
        house |= _OWN_FIGURE_RC | {key: size * scale for key, size in _SIZES.items()}
        if not _is_default("font.sans-serif"):
            del house["font.family"]
    return mpl.rc_context({key: value for key, value in house.items() if _is_default(key)} | _FORCED_RC)


def _is_default(key: Any) -> bool:
    return mpl.rcParams[key] == mpl.rcParamsDefault[key]


def _fit(figure: Figure) -> None:
    """Wrap the texts of newly drawn axes, and make a figure that Libra created taller for the extra lines."""
    added = 0.0
    for ax in figure.axes:
        is_own = any(isinstance(artist, Labels) for artist in ax.artists)
        if not is_own or (labels := labels_of(ax)).is_fitted:
            continue
        labels.is_fitted = True
        space = label_layout.fit_labels(ax, labels.beside, labels.has_colour_bar)
        for heading in labels.headings:
            label_layout.wrap_text(heading, space.inside)
        added += label_layout.fit_titles(ax, space) * label_layout.share_of(ax)[1] + _extra_row_height(
            ax, labels
        )
        if labels.legend is not None:
            added += _add_legend(figure, ax, *labels.legend)
    if isinstance(figure, Chart):
        figure.set_figheight(figure.get_figheight() + added / label_layout.POINTS_PER_INCH)


def _extra_row_height(ax: Axes, labels: Labels) -> float:
    """Return the extra height in points that the rows need for labels of more than two lines."""
    texts = [*(ax.get_yticklabels() if labels.has_named_rows else ()), *labels.beside]
    tallest = max(
        (label_layout.height_of(text) - 2 * label_layout.LINE * float(text.get_fontsize()) for text in texts),
        default=0,
    )
    return max(0.0, tallest) * len(ax.get_yticks()) * label_layout.share_of(ax)[1]


def _add_legend(figure: Figure, ax: Axes, handles: list[Any], labels: list[str]) -> float:
    """Add the legend below the figure if Libra created it, or else below the axes.

    Return the extra figure height in points for legend rows after the first.
    """
    if isinstance(figure, Chart):
        labels, columns = label_layout.legend_columns(
            labels, figure.get_figwidth() * label_layout.POINTS_PER_INCH
        )
        legend = figure.legend(handles, labels, loc="outside lower center", ncols=columns)
        heights = [label_layout.height_of(text) for text in legend.texts]
        return 1.1 * (sum(heights) / columns - min(heights, default=0.0))
    labels, columns = label_layout.legend_columns(labels, label_layout.size_of(ax)[0])
    tick_pt = FontProperties(size=mpl.rcParams["xtick.labelsize"]).get_size_in_points()
    pads_pt = sum(mpl.rcParams[key] for key in ("xtick.major.size", "xtick.major.pad", "axes.labelpad"))
    drop_in = (
        pads_pt + label_layout.LINE * tick_pt + label_layout.height_of(ax.xaxis.label)
    ) / label_layout.POINTS_PER_INCH
    # Centre the legend in the axes' grid cell, so that it can also use the space below the row labels.
    under = blended_transform_factory(ax.figure.transSubfigure, ax.transAxes)
    under += ScaledTranslation(0, -drop_in, figure.dpi_scale_trans)
    anchor = (label_layout.share_of(ax)[0], 0)
    ax.legend(handles, labels, loc="upper center", bbox_to_anchor=anchor, bbox_transform=under, ncols=columns)
    return 0.0


def _figure_width(usual_in: float) -> float:
    """Return the width in inches for a new figure: the user's `figure.figsize` if set, or else `usual_in`."""
    return usual_in if _is_default("figure.figsize") else mpl.rcParams["figure.figsize"][0]


def num_side_by_side(ax: Any, usual_in: float, most: int) -> int:
    """Return how many panels, from 1 to `most`, fit side by side in `ax` or in a new figure."""
    room_in = (
        label_layout.size_of(ax)[0] / label_layout.POINTS_PER_INCH
        if isinstance(ax, Axes)
        else _figure_width(usual_in)
    )
    narrowest_in = _NARROWEST_PANEL_IN * mpl.rcParams["font.size"] / _FONT_PT
    return max(1, min(most, int(room_in / narrowest_in)))


def new_chart(width_in: float, height_in: float) -> Chart:
    """Create an empty figure with constrained layout, whose size the user's rcParams can override.

    Constrained layout shrinks the axes to make space for their labels.
    """
    scale = mpl.rcParams["font.size"] / _FONT_PT
    figure = Chart(figsize=(_figure_width(width_in), height_in * scale), dpi=_DPI, layout="constrained")
    FigureCanvasAgg(figure)
    return figure


def place(ax: Axes | None, width_in: float, height_in: float) -> tuple[Figure, Axes]:
    """Return the figure and axes to draw on, creating both if `ax` is None."""
    if ax is None:
        figure = new_chart(width_in, height_in)
        labels_of(ax := figure.add_subplot())
        return figure, ax
    if not isinstance(cast(object, ax), Axes):
        refuse("ax", ax, "give one matplotlib Axes")
    figure = ax.get_figure(root=True)
    assert isinstance(figure, Figure), "the axes belong to no figure"
    _adopt(ax)
    return figure, ax


def panels(
    ax: Any, heights_in: Sequence[float], width_in: float, num_columns: int = 1
) -> tuple[Figure, list[Axes]]:
    """Return a figure and a grid of axes in row-major order.

    Panels that would be too narrow side by side are stacked in one column.

    Args:
        ax: None for a new figure, one axes per panel, or a single axes to subdivide.
    """
    count = len(heights_in) * num_columns
    if num_side_by_side(ax, width_in, num_columns) < num_columns:
        heights_in, num_columns = [height for height in heights_in for _ in range(num_columns)], 1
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
        _adopt(each)
    return figure, given


def _adopt(ax: Axes) -> None:
    """Prepare a caller's axes for drawing, disabling math text so that `$` in a label stays literal.

    The axes were created under the caller's rcParams, in which `$` begins a formula by default.
    """
    labels_of(ax).is_fitted = False
    for text in ax.findobj(Text):
        text.set_parse_math(False)


@styled
def fix_layout(figure: Figure) -> None:
    """Compute the figure's layout once and freeze it, because a layout engine adds a draw to every save."""
    if engine := figure.get_layout_engine():
        engine.execute(figure)
    figure.set_layout_engine(None)


@styled
def png_bytes(figure: Figure) -> bytes:
    """Render the figure as PNG."""
    withdraw(figure)
    out = BytesIO()
    figure.savefig(out, format="png", dpi=_DPI, metadata={"Software": None})
    return out.getvalue()


@styled
def svg_bytes(figure: Figure) -> bytes:
    """Render the figure as SVG, keeping text as text for the viewer to draw with its own fonts."""
    withdraw(figure)
    out = BytesIO()
    figure.savefig(out, format="svg", dpi=_DPI, metadata={"Date": None, "Creator": None})
    return _restore_characters(out.getvalue().decode()).encode()


def colours_of(names: Iterable[str]) -> dict[str, str]:
    """Assign a colour to each name by position, so that plots of a subset can use the same colours."""
    return dict(zip(names, cycle(palette()), strict=False))


def palette() -> Sequence[str]:
    """Return the user's colour cycle if it is customized, or else Libra's palette."""
    own = [to_hex(each).upper() for each in mpl.rcParams["axes.prop_cycle"].by_key().get("color", ())]
    return own if own and not _is_default("axes.prop_cycle") else PALETTE


def ink() -> str:
    """Return the current style's text colour, for marks that must contrast with the background."""
    return to_hex(mpl.rcParams["text.color"])


def muted() -> str:
    """Return the grey for secondary text, chosen to suit a light or dark style."""
    return MUTED if sum(to_rgb(ink())) < 1.5 else IDLE


def line_styles() -> Iterator[tuple[str, str]]:
    """Yield (colour, dash) pairs endlessly, changing the dash each time the colours run out."""
    for dash in cycle(LINES):
        for colour in palette():
            yield colour, dash


def legend_below(figure: Figure, handles: list[Any], labels: list[str], ax: Axes | None = None) -> None:
    """Request a legend below the plot, where it covers nothing, in as few rows as fit.

    The legend is created when the plot function returns.

    Args:
        ax: The axes that get the legend in a caller's figure, which may contain other plots.
    """
    labels_of(ax or figure.axes[0]).legend = handles, [legible(label) for label in labels]


def label_rows(ax: Axes, positions: Iterable[float], names: Iterable[str]) -> None:
    """Label the rows of a horizontal plot, wrapping long names to leave space for the plot."""
    ax.set_yticks(list(positions), label_layout.row_names(ax, [legible(name) for name in names]))
    ax.tick_params(axis="y", length=0)
    labels_of(ax).has_named_rows = True


def beside(ax: Axes, position: float, text: str, **look: Any) -> None:
    """Draw a text to the right of the row at y = `position`."""
    drawn = ax.text(1.01, position, text, transform=ax.get_yaxis_transform(), va="center", **look)
    labels_of(ax).beside.append(drawn)


def optional(text: Text, span: tuple[float, float] | None = None) -> None:
    """Mark a label as optional, so that it is hidden if it would overlap another or does not fit.

    Args:
        span: The x range that the label must fit in. The default is the whole axes.
    """
    assert isinstance(text.axes, Axes)
    text.set_in_layout(False)
    labels_of(text.axes).optional.append((text, span))


def note(ax: Axes, text: str) -> None:
    """Add a grey note above the axes, to the right of the title or below it."""
    ax.set_title(text, loc="right", fontsize="small", fontweight="normal", color=muted())


def empty(ax: Axes, text: str) -> None:
    """Show a message in the centre of the axes that explains why there is nothing to plot."""
    message = ax.text(0.5, 0.5, text, transform=ax.transAxes, ha="center", va="center", color=muted())
    labels_of(ax).headings.append(message)
    ax.set_xticks([])
    ax.set_yticks([])


def _show_after_cell(chart: object) -> None:
    """Queue a chart for display when the current Jupyter cell ends. Do nothing outside Jupyter."""
    shell: Any = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if not hasattr(shell, "kernel") or chart in _pending:
        return
    if _show_pending not in shell.events.callbacks["post_execute"]:
        shell.events.register("post_execute", _show_pending)
    _pending.append(chart)


def withdraw(chart: object) -> None:
    """Remove a chart from the queue of charts to display when the cell ends."""
    if chart in _pending:
        _pending.remove(chart)


def show(png: bytes) -> None:
    """Display a PNG image in the notebook immediately."""
    display = import_module("IPython.display")
    display.display(display.Image(png))


def _show_pending() -> None:
    while _pending:
        import_module("IPython.display").display(_pending.pop(0))
