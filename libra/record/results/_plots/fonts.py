# pyright: standard
"""Draws labels in any script. matplotlib's own font lacks Chinese, for example, and would show empty boxes.

A missing character comes from an installed font. If no font has it, a bitmap shows its code point, as in ⟨957F⟩,
and an SVG file keeps the character for its viewer to draw.
"""

import re
from functools import cache
from typing import Final

from matplotlib import font_manager
from matplotlib.figure import Figure
from matplotlib.ft2font import FT2Font
from matplotlib.text import Text

DEFAULT_FAMILY: Final = "DejaVu Sans"
"""It comes with matplotlib, so every machine has it."""


def legible(text: str) -> str:
    """`text` with the code point of every character that no installed font can draw."""
    return "".join(char if char == "\n" or _family_of(char) else f"⟨{ord(char):04X}⟩" for char in text)


def restore_characters(svg: str) -> str:
    """Undo `legible` for printable characters."""

    def restored(found: re.Match[str]) -> str:
        char = chr(int(found[1], 16))
        return char if char.isprintable() and not char.isascii() else found[0]

    return re.sub(r"⟨([0-9A-F]{4,5})⟩", restored, svg)


def use_fallback_fonts(figure: Figure) -> None:
    """Add to each text the fonts that its characters need."""
    for text in figure.findobj(Text):
        families = {_family_of(char) for char in text.get_text()} - {DEFAULT_FAMILY, ""}
        if families:
            own = [each for each in text.get_fontfamily() if each != "sans-serif"]
            text.set_fontfamily(list(dict.fromkeys([*own, DEFAULT_FAMILY, *sorted(families), "sans-serif"])))


@cache
def _family_of(char: str) -> str:
    """The font family that draws a character; empty if there is none."""
    if not char.isprintable() and not char.isspace():
        return ""
    default = font_manager.get_font(font_manager.findfont(DEFAULT_FAMILY))
    if char == "\n" or default.get_char_index(ord(char)):
        return DEFAULT_FAMILY
    for path in _installed_fonts():
        try:
            font = FT2Font(path)
            if font.scalable and font.get_char_index(ord(char)) and not _is_placeholder(font):
                _register(path)
                return font.family_name
        except (OSError, RuntimeError):
            continue  # a font that FreeType cannot read
    return ""


def _is_placeholder(font: FT2Font) -> bool:
    """A last-resort font has a box for every character."""
    return "lastresort" in font.family_name.lower().replace(" ", "")


@cache
def _installed_fonts() -> list[str]:
    """Regular faces first. matplotlib's own list is a cache, which lacks the fonts that were installed since."""
    return sorted(font_manager.findSystemFonts(), key=lambda path: ("regular" not in path.lower(), path))


@cache
def _register(path: str) -> None:
    font_manager.fontManager.addfont(path)
