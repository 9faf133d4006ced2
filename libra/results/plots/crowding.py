# pyright: standard
"""Prevents a plot's labels from overlapping, at whatever size the figure is drawn."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final

from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.text import Text
from matplotlib.transforms import Bbox

_SMALLEST_PT: Final = 4.5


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
        """Hide each text that overlaps an earlier visible one."""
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
