"""Sums up the errors on published RL steps, for the manual."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from typing import Any, Final

import numpy as np

from benchmarks.published.rows import Row
from benchmarks.publishing.store import SIMULATOR, Result, hashes
from benchmarks.publishing.wording import percent

_STAGES: Final = {
    ("H100", "step_s"): "Step, H100",
    ("H100", "generation_s"): "Generation",
    ("H100", "training_s"): "Training with log-probs",
    ("H100", "sync_s"): "Colocated weight sync",
    ("GB200", "step_s"): "Step, GB200",
}
_FAR_APART: Final = 1.2


def summary(
    rows: Sequence[Row], simulated: Sequence[dict[str, Any]], refitted: Mapping[tuple[str, str], np.ndarray]
) -> Result:
    """Return the result.

    simulated: the rows of `errors.json`. refitted: by GPU and stage, the errors in per cent after a fit to all rows,
    without the row's model, and without its group.
    """
    errors = {
        each["id"]: each["error_percent"] / 100 for each in simulated if each["error_percent"] is not None
    }
    table = [["Median error, %", "Rows", "Fitted", "Model left out", "Group left out"]]
    for stage, title in _STAGES.items():
        medians = np.median(np.abs(refitted[stage]), axis=1)
        table.append([title, str(refitted[stage].shape[1]), *(f"{each:.1f}" for each in medians)])
    _, other_model, other_group = np.median(np.abs(refitted["H100", "step_s"]), axis=1) / 100
    other_model_p80 = np.percentile(np.abs(refitted["H100", "step_s"][1]), 80) / 100
    pairs = list(_placements([row for row in rows if row.text("id") in errors], errors))
    far = [is_right for ratio, is_right in pairs if ratio > _FAR_APART]
    close = [is_right for ratio, is_right in pairs if ratio <= _FAR_APART]
    return Result(
        "published_steps",
        command=(
            "python -m benchmarks.published rl_steps.csv --json errors.json && "
            "python -m benchmarks.published.fit_profile rl_steps.csv errors.json"
        ),
        hardware=f"The {len(errors)} runs were measured by others, most of them with NeMo RL on H100 or GB200.",
        inputs=hashes(["benchmarks/published", *SIMULATOR]),
        values={
            "held_out": percent(other_group),
            "unfamiliar": percent(other_model),
            "unfamiliar_p80": percent(other_model_p80),
            "as_simulated": percent(float(np.median(np.abs(list(errors.values()))))),
            "most_too_short": percent(min(errors.values())),
            "far_pairs": f"{sum(far)} of {len(far)}",
            "close_pairs": f"{sum(close)} of {len(close)}",
        },
        tables={"stages": table},
    )


def _placements(rows: Sequence[Row], errors: Mapping[str, float]) -> Iterator[tuple[float, bool]]:
    """For each colocated and split run of one group, yield the winner's lead and whether it also wins simulated."""
    colocated = [row for row in rows if row.text("placement") == "colocated"]
    split = [row for row in rows if row.text("placement") == "split"]
    for first, second in product(colocated, split):
        if first.text("group") == second.text("group"):
            measured = _gpu_s_a_sample(first) / _gpu_s_a_sample(second)
            predicted = measured * (1 + errors[first.text("id")]) / (1 + errors[second.text("id")])
            yield max(measured, 1 / measured), (measured > 1) == (predicted > 1)


def _gpu_s_a_sample(row: Row) -> float:
    return row.number("step_s") * row.count("gpus") / row.count("batch")
