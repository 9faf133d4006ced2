"""Extracts the workload sizes that a calibration run covered.

`sim.runner.fitted_sizes` compares later predictions with them.
"""

from typing import Any, Final

import numpy as np

from libra.cost.serving.speculation import KEY
from libra.record.reader import Run
from libra.system.tables.names import value_at
from sim.runner.fitted_sizes import TURN, Sizes, sizes_from
from sim.validation.tables import weighted_quantile

_QUANTILES: Final = (0.1, 0.9)


def recorded_sizes(run: Run) -> Sizes:
    """Return the distributions of a recorded run's batch sizes, token counts and engine concurrency."""
    turns: Any = run.turns
    steps: Any = run.train_steps
    turns = turns[turns["started_s"] >= 0]
    drafts = value_at(run.config, KEY)
    drafted = drafts["num_speculative_tokens"] if value_at(drafts, "enabled") else 0
    rows = np.column_stack([turns[list(TURN)].to_numpy(np.float64), turns["status"] == "finished"])
    return sizes_from(rows, steps[["num_trajectories", "num_tokens"]].to_numpy(np.float64), drafted)


def ranges(sizes: Sizes) -> dict[str, list[float]]:
    """Return each workload size's typical range, for `cost.fitted_sizes`.

    A range excludes rare extremes, but always contains the mean.
    """
    found: dict[str, list[float]] = {}
    for name, (values, weights) in sizes.items():
        ends = [weighted_quantile(values, weights, share) for share in _QUANTILES]
        mean = np.average(values, weights=weights)
        found[name] = [int(min(ends[0], mean)), int(np.ceil(max(ends[1], round(mean, 6))))]
    return found
