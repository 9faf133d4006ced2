"""Draws the manual's plots, by running the examples that they illustrate: `python -m tools.pictures`.

The search's picture comes from its study's result. `python -m benchmarks.quality.suite write` draws the benchmark's.
"""

import shutil
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.publishing.store import read_results
from libra.results.plots.style import png_bytes
from tools.examples import ROOT, follow, section
from tools.search_picture import draw

_EXAMPLES: Final = (
    ("docs/how-to/policies.md", ["Move a long response"], "steps.png", "steps.png"),
    ("docs/policies.md", ["An admission policy"], "steps.png", "admission.png"),
    ("docs/reference/mechanisms.md", [None], "mechanisms.png", "mechanisms.png"),
    ("docs/studies/checks.md", ["Repeat a check"], "turns.png", "turns.png"),
)
"""A page, its sections to follow, the picture that they write, and its name in the manual."""


def _draw(folder: Path) -> None:
    for package in ("libra", "benchmarks"):  # One example reads files of the checkout.
        (folder / package).symlink_to(ROOT / package)
    follow(section("docs/start.md", "1."), folder)
    for page, headings, picture, name in _EXAMPLES:
        for heading in headings:
            follow(section(page, heading), folder)
        print(shutil.copy(folder / picture, ROOT / "docs" / "assets" / name))


if __name__ == "__main__":
    (ROOT / "docs/assets/search.png").write_bytes(png_bytes(draw(read_results()["search"])))
    with tempfile.TemporaryDirectory() as temporary:
        _draw(Path(temporary))
