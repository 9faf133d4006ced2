# pyright: standard
"""Font fallback for plot labels in scripts that matplotlib's font lacks, such as Chinese.

A missing character is taken from an installed font, instead of appearing as an empty box. If no font has it,
a bitmap shows its code point, as in ⟨957F⟩, and an SVG file keeps the character for the viewer to draw.
"""

import re
from functools import cache
from typing import Final

from matplotlib import font_manager
from matplotlib.figure import Figure
from matplotlib.ft2font import FT2Font
from matplotlib.text import Text

DEFAULT_FAMILY: Final = "DejaVu Sans"
"""The default font, which ships with matplotlib and is therefore available on every machine."""


def legible(text: str) -> str:
    """Replace each character that no installed font can draw with its code point, as in ⟨957F⟩."""
    return "".join(char if char == "\n" or _family_of(char) else f"⟨{ord(char):04X}⟩" for char in text)


def restore_characters(svg: str) -> str:
    """Turn the code point placeholders from `legible` back into characters, if they are printable."""

    def restored(found: re.Match[str]) -> str:
        char = chr(int(found[1], 16))
        return char if char.isprintable() and not char.isascii() else found[0]

    return re.sub(r"⟨([0-9A-F]{4,5})⟩", restored, svg)


def use_fallback_fonts(figure: Figure) -> None:
    """Add fallback fonts to each text in the figure that has characters the default font lacks."""
    for text in figure.findobj(Text):
        families = {_family_of(char) for char in text.get_text()} - {DEFAULT_FAMILY, ""}
        if families:
            own = [each for each in text.get_fontfamily() if each != "sans-serif"]
            text.set_fontfamily(list(dict.fromkeys([*own, DEFAULT_FAMILY, *sorted(families), "sans-serif"])))


@cache
def _family_of(char: str) -> str:
    """Return a font family that can draw the character, or an empty string if there is none."""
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
