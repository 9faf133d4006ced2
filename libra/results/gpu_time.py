# pyright: standard
"""Breaks down the GPU time of runs by activity."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import TYPE_CHECKING, Final

from libra.record.reader import Run

if TYPE_CHECKING:  # This import loads pandas, which a run's summary does not need.
    from libra.record.frames import Frame

GPU_PARTS: Final = {
    "training": "gpu_training_share",
    "decode": "gpu_decode_share",
    "prefill": "gpu_prefill_share",
    "recompute": "gpu_recompute_share",
    "generation": "gpu_generation_share",
    "trainer waiting": "gpu_trainer_wait_share",
    "replicas waiting": "gpu_rollout_wait_share",
    "weight sync": "gpu_sync_share",
    "transitions": "gpu_transition_share",
    "unassigned": "gpu_idle_share",
}
"""The metric behind each displayed category of GPU time. `generation` replaces `decode`, `prefill` and
`recompute` if a record cannot separate them.
"""


def gpu_seconds(runs: Sequence[Run]) -> dict[str, float]:
    """Return the mean GPU seconds per activity over the runs, or {} if their records lack the data."""
    import pandas as pd

    frame: Frame = pd.DataFrame([run.summary for run in runs]).reindex(
        columns=["gpu_time_s", *GPU_PARTS.values()]
    )
    seconds = {part: float((frame[name] * frame["gpu_time_s"]).mean()) for part, name in GPU_PARTS.items()}
    if isfinite(seconds["decode"]):
        del seconds["generation"]
    return {part: value for part, value in seconds.items() if isfinite(value)}


def gpu_time_frame(arms: Mapping[str, Sequence[Run]]) -> Frame:
    """Return mean GPU seconds, with a row per named group of runs and a column per nonzero activity."""
    import pandas as pd

    known = {name: seconds for name, runs in arms.items() if (seconds := gpu_seconds(runs))}
    frame = pd.DataFrame.from_dict(known, orient="index").reindex(columns=list(GPU_PARTS)).fillna(0.0)
    return frame.loc[:, frame.sum() > 1e-9 * frame.to_numpy().sum()]


def gpu_time_unit(frame: Frame) -> tuple[str, float]:
    """Return the display unit for a `gpu_time_frame`, as its name and its length in seconds."""
    return unit_for(frame.sum(axis=1).max())


def unit_for(largest_s: float) -> tuple[str, float]:
    """Return the display unit for GPU times up to `largest_s`, as its name and its length in seconds."""
    for unit, unit_s in (("GPU-h", 3600.0), ("GPU-min", 60.0)):
        if largest_s >= 20 * unit_s:
            return unit, unit_s
    return "GPU-s", 1.0
