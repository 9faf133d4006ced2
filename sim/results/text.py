"""Renders tables as aligned text or HTML."""

from collections.abc import Collection, Iterable, Sequence
from html import escape
from unicodedata import east_asian_width

from libra.core.names import shortened

MAX_WIDTH = 110
MAX_CELL = 30


def columns_of_text(rows: Sequence[Sequence[str]], left: int, max_cell: int = MAX_CELL) -> list[str]:
    """Format rows, header first, as aligned text with the first `left` columns left-aligned.

    Cells longer than `max_cell` lose their middle, or their end if that would make two identical. If both
    would, they stay whole.
    """
    short = shortened((cell for row in rows for cell in row), max_cell)
    cells = [[short[cell] for cell in row] for row in rows]
    widths = [max(map(_display_width, column)) for column in zip(*cells, strict=True)]
    lines = []
    for row in cells:
        aligned = [
            (str.ljust if i < left else str.rjust)(cell, width - _display_width(cell) + len(cell))
            for i, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append("  ".join(aligned).rstrip())
    rule = "  ".join("-" * width for width in widths)
    return [lines[0], rule, *lines[1:]]


def _display_width(text: str) -> int:
    """Return the terminal width of `text`, counting wide (CJK) characters twice."""
    return len(text) + sum(east_asian_width(char) in ("W", "F") for char in text)


def fit_columns(rows: Sequence[Sequence[str]], left: int, keep: int) -> list[str]:
    """Format rows as an aligned text table at most `MAX_WIDTH` characters wide.

    Columns after the first `keep` are dropped from the right, and then cells are abbreviated. Names that
    cannot be abbreviated may leave the table wider.
    """
    counts = range(len(rows[0]), keep - 1, -1)
    tables = ([row[:count] for row in rows] for count in counts)
    kept = next((each for each in tables if _width(each, left, MAX_CELL) <= MAX_WIDTH), None)
    kept = kept or [row[:keep] for row in rows]
    longest = min(MAX_WIDTH, max(len(cell) for row in kept for cell in row))
    sizes = range(max(longest, MAX_CELL), 3, -1)
    max_cell = next((size for size in sizes if _width(kept, left, size) <= MAX_WIDTH), MAX_CELL)
    return columns_of_text(kept, left, max_cell)


def _width(rows: Sequence[Sequence[str]], left: int, max_cell: int) -> int:
    return max(map(len, columns_of_text(rows, left, max_cell)))


def joined(*blocks: Sequence[str]) -> str:
    """Join blocks of lines into one string, separated by blank lines."""
    return "\n\n".join("\n".join(block) for block in blocks if block)


def paragraphs(lines: Iterable[str]) -> str:
    """Return each non-empty line as an escaped HTML paragraph."""
    return "".join(f"<p>{escape(line)}</p>\n" for line in lines if line)


def markup(
    head: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    caption: str = "",
    left: int = 1,
    classes: Collection[tuple[int, int, str]] = (),
) -> str:
    """Return an escaped HTML table. `classes` styles cells, as (row, column, CSS class)."""
    marked = {(row, column): name for row, column, name in classes}

    def cell(tag: str, column: int, value: object, name: str = "") -> str:
        names = " ".join(part for part in ("l" if column < left else "", name) if part)
        attribute = f' class="{names}"' if names else ""
        return f"<{tag}{attribute}>{escape(str(value))}</{tag}>"

    lines = ["<table>"]
    if caption:
        lines.append(f"<caption>{escape(caption)}</caption>")
    lines.append(
        f"<thead><tr>{''.join(cell('th', i, name) for i, name in enumerate(head))}</tr></thead><tbody>"
    )
    for number, row in enumerate(rows):
        cells = "".join(cell("td", i, value, marked.get((number, i), "")) for i, value in enumerate(row))
        lines.append(f"<tr>{cells}</tr>")
    return "\n".join([*lines, "</tbody></table>"])
