"""Draws the manual's plots, by running the examples that they illustrate: `python -m tools.pictures`.

`python -m benchmarks.suite write` draws the plot of the benchmark.
"""

import shutil
import tempfile
from pathlib import Path
from typing import Final

from tools._examples import ROOT, follow, section

_EXAMPLES: Final = (
    ("README.md", ["Find the fastest"], "runs/reasoning-search/figures/steps.png", "search.png"),
    ("README.md", ["Write a policy"], "steps.png", "steps.png"),
    ("docs/start.md", ["2.", "3.", "4."], "gpu_time.png", "gpu_time.png"),
    ("docs/mechanisms.md", [None], "mechanisms.png", "mechanisms.png"),
    ("docs/evidence.md", ["Repeat a check"], "turns.png", "turns.png"),
)
"""A page, its sections to follow, the picture that they write, and its name in the manual."""


def _draw(folder: Path) -> None:
    for package in ("libra", "benchmarks"):  # One example reads files of the checkout.
        (folder / package).symlink_to(ROOT / package)
    for page, headings, picture, name in _EXAMPLES:
        for heading in headings:
            follow(section(page, heading), folder)
        print(shutil.copy(folder / picture, ROOT / "docs" / "assets" / name))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        _draw(Path(temporary))
