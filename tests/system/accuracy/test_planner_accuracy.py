"""Plans stand in the order in which the simulator puts them."""

import numpy as np
import pytest

from benchmarks.studies.planner_accuracy import compare

SPLITS = ((32, {4: 2, 2: 4}), (24, {8: 3}), (16, {8: 4}), (16, {2: 16}), (8, {4: 10}), (8, {1: 40}))
HALF_BATCH = ("batch_size=128", "n_samples=8", "max_concurrent_rollouts=256")


@pytest.mark.parametrize(
    ("preset", "router", "splits", "seeds", "sets"),
    [
        pytest.param("r2e_gym", "load_balance", SPLITS[::2], 1, HALF_BATCH, id="three splits"),
        pytest.param("r2e_gym", "load_balance", SPLITS, 1, (), id="r2e_gym"),
        pytest.param("search_r1", "cmlfq_cost", SPLITS[::2], 1, HALF_BATCH, id="three splits of search_r1"),
        # Its two best splits are close, so one seed cannot rank them.
        pytest.param(
            "search_r1", "cmlfq_cost", SPLITS, 3, HALF_BATCH, id="search_r1", marks=pytest.mark.soak
        ),
    ],
)
def test_predicted_steps_rank_plans_as_simulated_ones_do(preset, router, splits, seeds, sets):
    found = [compare(preset, router, splits, steps=24, sets=[*sets, f"seed={seed}"]) for seed in range(seeds)]
    predicted, simulated = (
        np.mean([[getattr(each, name) for each in one] for one in found], axis=0)
        for name in ("predicted_s", "simulated_s")
    )
    by_prediction = simulated[predicted.argsort()]
    # Where two stand the other way round, they are as good as equal.
    assert (by_prediction[:-1] <= 1.1 * by_prediction[1:]).all()
    assert by_prediction[0] <= 1.05 * simulated.min()
    assert abs(predicted / simulated - 1).max() < 0.3
