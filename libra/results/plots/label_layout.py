# pyright: standard
"""Wraps a plot's titles, labels and legend to the figure's width, and keeps labels from overlapping.

matplotlib's layout engines reserve space for texts, but neither wrap them nor consider a title's width.
Widths are in points and are estimated from the texts alone, which avoids a second layout pass.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from typing import Any, Final, cast

import matplotlib as mpl
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.font_manager import FontProperties
from matplotlib.text import Text
from matplotlib.textpath import text_to_path
from matplotlib.transforms import Bbox, ScaledTranslation

from libra.core.names import shortened

POINTS_PER_INCH: Final = 72
LINE: Final = 1.25
"""The height of a line of text, in font sizes."""
_SLACK: Final = 1.06
"""The largest factor by which hinted text on a screen is wider than its outline."""
_PAD: Final = 5.0
_ROW_SHARE, _SIDE_SHARE = 0.36, 0.24
"""The maximum fractions of the width for the row labels and for the texts beside the axes."""
_MAX_NAME_CHARACTERS: Final = 88
_BREAKS: Final = (r"(?<= )(?!%)", r"(?<==)", r"(?<=[_/])|(?<=\.)(?=\D)", r"")
"""Line break patterns in order of preference: between words, after `=`, at a separator in a name, and anywhere."""

_SMALLEST_PT: Final = 4.5


@dataclass(frozen=True, slots=True)
class Room:
    """The width in points available to a subplot, and the margins that its labels take on each side."""

    width: float
    left: float
    right: float

    def for_text(self, align: str) -> float:
        """Return the width in points available to a title or label aligned left, right or centre."""
        centre = (self.left + self.width - self.right) / 2
        spans = {"left": self.width - self.left, "right": self.width - self.right}
        return spans.get(align, 2 * min(centre, self.width - centre)) - _PAD

    @property
    def inside(self) -> float:
        """The width of the plotting area in points, without the margins."""
        return self.width - self.left - self.right


def share_of(ax: Axes) -> tuple[float, float, float]:
    """Return the horizontal centre, width and height of the axes' grid cell, as fractions of the figure."""
    spec = ax.get_subplotspec()
    if spec is None:
        box = ax.get_position()
        return box.x0 + box.width / 2, box.width, box.height
    start, width, height = 0.0, 1.0, 1.0
    while spec is not None:
        grid = spec.get_gridspec()
        widths, heights = list(cast(Any, grid.get_width_ratios())), list(cast(Any, grid.get_height_ratios()))
        share = sum(widths[each] for each in spec.colspan) / sum(widths)
        start, width = sum(widths[: spec.colspan.start]) / sum(widths) + start * share, width * share
        height *= sum(heights[each] for each in spec.rowspan) / sum(heights)
        spec = getattr(grid, "_subplot_spec", None)  # A nested grid has no public accessor for its parent.
    return start + width / 2, width, height


def size_of(ax: Axes) -> tuple[float, float]:
    """Return the width and height of the axes' grid cell in points."""
    _, width, height = share_of(ax)
    box, scale = ax.figure.bbox, POINTS_PER_INCH / ax.figure.dpi
    return width * box.width * scale, height * box.height * scale


def _width_of(text: str, font: FontProperties) -> float:
    """Return the width of a text's longest line in points."""
    return max(_line_width(line, font.copy()) for line in text.split("\n"))


@lru_cache(maxsize=4096)
def _line_width(line: str, font: FontProperties) -> float:
    # Other scripts use fallback fonts, whose characters are at most as wide as they are high.
    known = "".join(char for char in line if ord(char) < 0x500 or char == "…")
    measured = (
        text_to_path.get_text_width_height_descent(known, font, ismath=False)[0] if known.strip() else 0.0
    )
    return _SLACK * (measured + (len(line) - len(known)) * font.get_size_in_points())


def wrapped(text: str, font: FontProperties, most: float) -> str:
    """Return the text wrapped to lines of at most `most` points in width."""
    return "\n".join(part for line in text.split("\n") for part in _split_line(line, font, most, _BREAKS))


def _split_line(line: str, font: FontProperties, most: float, breaks: Sequence[str]) -> list[str]:
    """Wrap a line to a width of `most` points, trying the regexes in `breaks` in order."""
    if not breaks or _width_of(line, font) <= most:
        return [line]
    lines = [""]
    for piece in re.split(breaks[0], line):
        if lines[-1] and _width_of((lines[-1] + piece).rstrip(), font) > most:
            lines.append("")
        lines[-1] += piece
    return [part for each in lines for part in _split_line(each.rstrip(), font, most, breaks[1:])]


def wrap_text(text: Text, most: float) -> None:
    """Wrap a matplotlib text in place to a width of at most `most` points."""
    text.set_text(wrapped(text.get_text(), text.get_fontproperties(), most))


def height_of(text: Text) -> float:
    """Return the total height of a text's lines in points, or 0 if it is empty."""
    return LINE * float(text.get_fontsize()) * len(text.get_text().splitlines())


def row_names(ax: Axes, names: Sequence[str]) -> list[str]:
    """Return the row labels, shortened and wrapped to leave space for the plot."""
    short = shortened(names, _MAX_NAME_CHARACTERS)
    font = FontProperties(size=mpl.rcParams["ytick.labelsize"])
    return [wrapped(short[name], font, _ROW_SHARE * size_of(ax)[0]) for name in names]


def fit_labels(ax: Axes, beside: Sequence[Text], has_colour_bar: bool) -> Room:
    """Wrap the axis labels and the right-margin texts (`beside`), and return the resulting margins."""
    width, height = size_of(ax)
    em = float(mpl.rcParams["font.size"])
    for text in beside:
        wrap_text(text, _SIDE_SHARE * width)
    wrap_text(ax.yaxis.label, max(0.7 * height, height - 5 * em))
    left = _widest(ax.get_yticklabels()) + height_of(ax.yaxis.label) + 3 * _PAD
    right = _widest(beside) + 2 * _PAD + 6 * em * has_colour_bar
    room = Room(width, left, right)
    wrap_text(ax.xaxis.label, room.for_text("center"))
    return room


def fit_titles(ax: Axes, room: Room) -> float:
    """Stack the plot's title above its right-hand subtitle if they do not fit on one line.

    Return the added height in points.
    """
    # `Axes` exposes the strings of its titles, but not their artists.
    note: Text = cast(Any, ax)._right_title
    title: Text = ax.title if ax.title.get_text() else cast(Any, ax)._left_title
    align = "center" if title is ax.title else "left"
    own, of_note = (_width_of(each.get_text(), each.get_fontproperties()) for each in (title, note))
    end = (room.inside + own) / 2 if align == "center" else own
    if end + 2 * _PAD + of_note <= room.inside:
        return 0.0
    wrap_text(title, room.for_text(align))
    wrap_text(note, room.for_text("right"))
    # The title's descenders extend below its position.
    lift_pt = height_of(note) + 0.3 * float(title.get_fontsize())
    lift = ScaledTranslation(0, lift_pt / POINTS_PER_INCH, ax.figure.dpi_scale_trans)
    title.set_transform(title.get_transform() + lift)
    return max(0.0, lift_pt + height_of(title) - LINE * float(title.get_fontsize()))


def legend_columns(labels: Sequence[str], width: float) -> tuple[list[str], int]:
    """Return the legend labels, wrapped if necessary, and the column count that gives the fewest rows."""
    font = FontProperties(size=mpl.rcParams["legend.fontsize"])
    em = font.get_size_in_points()
    handle = em * (mpl.rcParams["legend.handlelength"] + mpl.rcParams["legend.handletextpad"])
    gap = em * mpl.rcParams["legend.columnspacing"]
    room = (
        width - 2 * _PAD - 2 * em * (mpl.rcParams["legend.borderpad"] + mpl.rcParams["legend.borderaxespad"])
    )
    labels = [wrapped(label, font, room - handle) for label in labels]
    widths = [handle + _width_of(label, font) for label in labels]
    for num_rows in range(1, len(labels)):
        count = -(-len(labels) // num_rows)
        if sum(map(max, _columns(widths, count))) + gap * (count - 1) <= room:
            return labels, count
    return labels, 1


def _columns(values: Sequence[float], count: int) -> list[Sequence[float]]:
    """Split the values into columns as a legend does, with any extra entries in the first columns."""
    size, num_longer = divmod(len(values), count)
    ends = [number * size + min(number, num_longer) for number in range(count + 1)]
    return [values[start:end] for start, end in pairwise(ends)]


def _widest(texts: Iterable[Text]) -> float:
    return max((_width_of(each.get_text(), each.get_fontproperties()) for each in texts), default=0.0)


class Labels(Artist):
    """An invisible artist that is drawn first, to shrink or hide the overlapping labels of one axes.

    Attributes:
        optional: Texts to hide if they would overlap another, each with the x range that it must fit in.
        beside: Annotations in the right margin, one per plot row.
        headings: Texts that span the axes.
        legend: The legend's handles and labels.
    """

    zorder = -1

    def __init__(self) -> None:
        super().__init__()
        self.set_in_layout(False)
        self.optional: list[tuple[Text, tuple[float, float] | None]] = []
        self.beside: list[Text] = []
        self.headings: list[Text] = []
        self.legend: tuple[list[Any], list[str]] | None = None
        self.has_named_rows = self.has_colour_bar = self.is_fitted = False
        self._hidden: list[Text] = []

    def draw(self, renderer: Any) -> None:
        """Shrink crowded row labels, and hide the other texts that do not fit."""
        ax = self.axes
        assert isinstance(ax, Axes)
        for text in self._hidden:
            text.set_visible(True)
        self._hidden = []
        rows = _tick_labels(ax.yaxis) if self.has_named_rows else []
        for column in (rows, self.beside):
            _shrink(column, renderer)
        for texts in (_tick_labels(ax.xaxis), rows or _tick_labels(ax.yaxis), self.beside):
            self._hide_overlapping(texts, renderer)
        self._hide_overlapping(
            [text for text, span in self.optional if self._fits(ax, text, span, renderer)], renderer
        )

    def _fits(self, ax: Axes, text: Text, span: tuple[float, float] | None, renderer: Any) -> bool:
        box = text.get_window_extent(renderer)
        ends = ax.transData.transform([(each, 0.0) for each in span])[:, 0] if span else ax.bbox.intervalx
        fits = (
            ends[0] - 1 <= box.x0 and box.x1 <= ends[1] + 1 and ax.bbox.y0 <= box.y0 and box.y1 <= ax.bbox.y1
        )
        if not fits:
            self._hide(text)
        return fits

    def _hide_overlapping(self, texts: Sequence[Text], renderer: Any) -> None:
        shown: list[Bbox] = []
        gap = renderer.points_to_pixels(1.5)
        for text in texts:
            box = text.get_window_extent(renderer)
            wider = Bbox.from_extents(box.x0 - gap, box.y0, box.x1 + gap, box.y1)
            if any(map(wider.fully_overlaps, shown)):
                self._hide(text)
            else:
                shown.append(box)

    def _hide(self, text: Text) -> None:
        text.set_visible(False)
        self._hidden.append(text)


def labels_of(ax: Axes) -> Labels:
    """Return the `Labels` artist that manages the axes' texts, creating it on first use."""
    for artist in ax.artists:
        if isinstance(artist, Labels):
            return artist
    ax.add_artist(labels := Labels())
    return labels


def _tick_labels(axis: Any) -> list[Text]:
    """Return the tick labels that will be drawn, major ticks first.

    This uses a private matplotlib method, because the public ones also return labels that are out of view.
    """
    labels = (tick.label1 for tick in axis._update_ticks())
    return [each for each in labels if each.get_visible() and each.get_text()]


def _shrink(column: Sequence[Text], renderer: Any) -> None:
    """Reduce the font size of vertically stacked texts so that they do not overlap."""
    boxes = sorted((text.get_window_extent(renderer) for text in column), key=lambda box: box.y0)
    shares = [
        (above.y0 + above.y1 - box.y0 - box.y1) / (box.height + above.height)
        for box, above in pairwise(boxes)
    ]
    if (share := min(shares, default=1.0)) < 1.0:
        for text in column:
            text.set_fontsize(max(_SMALLEST_PT, 0.9 * share * float(text.get_fontsize())))
