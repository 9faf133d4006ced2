"""Finds the texts of a figure that overlap or are cut off, from the boxes of those that were really drawn."""

from itertools import combinations
from unittest import mock

from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.text import Text


def drawn_texts(figure):
    """Return each text that is drawn, with its box in pixels."""
    found, draw = {}, Text.draw

    def noting(text, renderer):
        draw(text, renderer)
        if text.get_visible() and text.get_text().strip():
            found[text] = Text.get_window_extent(text, renderer).frozen()

    with mock.patch.object(Text, "draw", noting):
        FigureCanvasAgg(figure).draw()
    return found


def faults(figure):
    """Return a line for each text that leaves the figure, and for each pair that overlaps."""
    boxes = drawn_texts(figure)
    assert boxes
    page = figure.bbox.padded(1)
    lines = [
        f"cut off: {text.get_text()!r}"
        for text, box in boxes.items()
        if not (page.contains(box.x0, box.y0) and page.contains(box.x1, box.y1))
    ]
    for (first, box), (second, other) in combinations(boxes.items(), 2):
        if box.padded(-0.5).overlaps(other.padded(-0.5)):
            lines.append(f"{first.get_text()!r} overlaps {second.get_text()!r}")
    return lines
