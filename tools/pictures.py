"""Draws the manual's plots, by running the examples that they illustrate: `python -m tools.pictures`.

`python -m benchmarks.suite write` draws the plot of the benchmark.
"""

import shutil
import tempfile
from pathlib import Path
from typing import Final

from tools._examples import ROOT, follow, section

_EXAMPLES: Final = (
    ("README.md", ["An example"], "steps.png"),
    ("docs/start.md", ["2.", "3.", "4."], "gpu_time.png"),
    ("docs/mechanisms.md", [None], "mechanisms.png"),
    ("docs/evidence.md", [None], "turns.png"),
)
"""A page, its sections to follow, and the picture that they write."""


def _draw(folder: Path) -> None:
    for name in ("libra", "benchmarks"):  # One example reads files of the checkout.
        (folder / name).symlink_to(ROOT / name)
    for page, headings, picture in _EXAMPLES:
        for heading in headings:
            follow(section(page, heading), folder)
        print(shutil.copy(folder / picture, ROOT / "docs" / "assets"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        _draw(Path(temporary))
