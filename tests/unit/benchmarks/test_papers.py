"""The checks against the papers: their setups are valid, and only rows fixed before their result are scored."""

import pandas as pd
import pytest

from benchmarks.accuracy.papers import FOLDER, SPEEDS, accuracy, describe, mean_speeds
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
FIRST = {
    "experiment": "rollpacker",
    "method": "prompts",
    "baseline": "sync",
    "speed": "rollout_steps",
    "published": "2",
    "baseline_speed": "1/200",
    "chosen_after": "",
}
LATER = FIRST | {"chosen_after": "lengths"}


@pytest.mark.parametrize("name", sorted(path.stem for path in FOLDER.glob("*.yaml")))
def test_every_setup_resolves_and_has_a_published_ratio(name):
    grid = expand(load_document(FOLDER / f"{name}.yaml"))
    for cell in grid.cells:
        cell.resolve()
    rows = PUBLISHED[PUBLISHED.experiment == name]
    assert len(rows) > 0
    assert {*rows.method, *rows.baseline} == set(grid.axes["method"])
    assert set(rows.speed) <= set(SPEEDS)


def test_only_the_first_setup_for_a_published_ratio_is_scored():
    paper = PUBLISHED.experiment.str.split("_").str[0]
    repeats = PUBLISHED.assign(paper=paper).duplicated(["paper", "published"])
    assert repeats.any()
    assert PUBLISHED.chosen_after[repeats].notna().all()


def test_a_row_chosen_after_its_result_is_left_out_of_the_accuracy():
    first = [(FIRST, 0.8), (FIRST, 2.2)]
    expected = "Right direction: 1 of 2 scored rows; median error: 35%, or 50% if no gain were predicted"
    assert accuracy(first) == accuracy([*first, (LATER, 2.0)]) == expected
    assert accuracy([(LATER, 2.0)]) == "No row is scored."


def test_a_report_checks_the_baseline_and_gives_an_error_only_if_scored():
    assert describe(FIRST, 1 / 100, 2.2).endswith(
        "2.00 times the paper's speed; gain: published 2.00, simulated 2.20, +10%"
    )
    assert describe(LATER, 1 / 100, 2.2).endswith(
        "2.20, not scored; chosen after a result was known: lengths"
    )
    assert "no published speed" in describe(FIRST | {"baseline_speed": ""}, 1 / 100, 2.2)


def test_a_speed_is_the_mean_over_seeds():
    assert mean_speeds(CELLS, "generated_tokens") == {"sync": 2, "april": 3}


def test_a_cell_that_failed_gives_no_gain():
    cells = CELLS.assign(status=["finished"] * 3 + ["failed"], error="stalled")
    with pytest.raises(UserError, match="method=april,seed=1: failed stalled"):
        mean_speeds(cells, "generated_tokens")
