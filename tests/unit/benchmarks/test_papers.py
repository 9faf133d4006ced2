"""The checks against the papers: their setups are valid, and a gain is a ratio of means over finished cells."""

import pandas as pd
import pytest

from benchmarks.papers import FOLDER, SPEEDS, gain
from libra.config.document import load_document
from libra.core.errors import UserError
from sim.sweeps.grid import expand

PUBLISHED = pd.read_csv(FOLDER / "published.csv")
CELLS = pd.DataFrame(
    {
        "method": ["sync", "sync", "april", "april"],
        "seed": [0, 1, 0, 1],
        "output_tokens_per_s": [1.0, 3, 2, 4],
    }
).assign(status="finished", error="")


@pytest.mark.parametrize("name", sorted(path.stem for path in FOLDER.glob("*.yaml")))
def test_every_setup_resolves_and_has_a_published_ratio(name):
    grid = expand(load_document(FOLDER / f"{name}.yaml"))
    for cell in grid.cells:
        cell.resolve()
    rows = PUBLISHED[PUBLISHED.experiment == name]
    assert len(rows) > 0
    assert set(rows.method) <= set(grid.axes["method"][1:])
    assert set(rows.speed) <= set(SPEEDS)


def test_a_gain_is_over_the_first_method():
    assert gain(CELLS, "april", "generated_tokens") == 1.5


def test_a_cell_that_failed_gives_no_gain():
    cells = CELLS.assign(status=["finished"] * 3 + ["failed"], error="stalled")
    with pytest.raises(UserError, match="method=april,seed=1: failed stalled"):
        gain(cells, "april", "generated_tokens")
