"""On the measured agent tables ours is never below id + turn, at the published edges and at others."""

from pathlib import Path

import numpy as np
import pytest

from libra.policies.prediction.history import SignalConfig
from libra.policies.prediction.predictor import PredictorConfig
from sim.validation.route_accuracy.cases import bucket_of, read_trace, rows_of, terciles
from sim.validation.route_accuracy.measure import KEYS, keyed, learned, majority

DATA = Path(__file__).parents[6] / "shared" / "data"
LIMITS = (500.0, 5000.0)
TABLES = {
    "terminalbench_miniswe_turns.csv": ("_([0-9]+)$", ((2000.0, 6000.0), (1000.0, 4000.0), None)),
    "taubench_airline_turns.csv": ("^(tau_[0-9]+)_", ((300.0, 800.0), (200.0, 600.0), None)),
}
"""Pattern of the prompt, and edges: as published (docs/studies/length_prediction.md), others, terciles."""


@pytest.mark.data
@pytest.mark.parametrize("name", TABLES)
def test_ours_is_not_below_prompt_and_turn(name: str):
    if not (DATA / name).exists():
        pytest.skip(f"needs {name} of the development data in ../shared/data")
    pattern, choices = TABLES[name]
    asked = read_trace(DATA / name, pattern)
    rows = rows_of(asked, LIMITS)
    for choice in choices:
        edges = choice or terciles(rows.remaining)
        truth = bucket_of(rows.remaining, edges)
        ours = learned(asked, edges, PredictorConfig(), SignalConfig(*LIMITS)).guess == truth
        plain = keyed(rows, edges, KEYS["id_turn (prompt id + turn)"]).guess == truth
        most = majority(rows, edges).guess == truth
        assert np.mean(ours) >= np.mean(plain), edges
        assert np.mean(ours) > np.mean(most), edges
