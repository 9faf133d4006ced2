# pyright: standard
"""Splits the GPU time of runs by what it was spent on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import TYPE_CHECKING, Final

from libra.record.derived.gpu_time import gpu_time
from libra.record.reader import Run

if TYPE_CHECKING:  # It loads pandas, which a run's summary does not need.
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
"""The parts of GPU time as shown. `generation` replaces the three before it where a record cannot split it."""


def run_metrics(run: Run) -> dict[str, float]:
    """The summary, with the GPU time of a record that is older than those metrics."""
    if "gpu_time_s" in run.summary or run.manifest["level"] != "full":
        return run.summary
    from libra.record.frames import frame_columns

    names = ("pools", "train_steps", "replicas")
    pools, steps, replicas = (frame_columns(name, getattr(run, name)) for name in names)
    return run.summary | gpu_time(pools, steps, replicas, run.end_s)


def gpu_seconds(runs: Sequence[Run]) -> dict[str, float]:
    """Mean GPU seconds of each part over some runs; empty where their records do not tell."""
    import pandas as pd

    frame: Frame = pd.DataFrame([run_metrics(run) for run in runs]).reindex(
        columns=["gpu_time_s", *GPU_PARTS.values()]
    )
    seconds = {part: float((frame[name] * frame["gpu_time_s"]).mean()) for part, name in GPU_PARTS.items()}
    if isfinite(seconds["decode"]):
        del seconds["generation"]
    return {part: value for part, value in seconds.items() if isfinite(value)}


def gpu_time_frame(arms: Mapping[str, Sequence[Run]]) -> Frame:
    """GPU seconds with a row per arm and a column per part that any of them spent time on."""
    import pandas as pd

    known = {name: seconds for name, runs in arms.items() if (seconds := gpu_seconds(runs))}
    frame = pd.DataFrame.from_dict(known, orient="index").reindex(columns=list(GPU_PARTS)).fillna(0.0)
    return frame.loc[:, frame.sum() > 1e-9 * frame.to_numpy().sum()]


def gpu_time_unit(frame: Frame) -> tuple[str, float]:
    """The unit in which to show a `gpu_time_frame`, and its length in seconds."""
    return unit_for(frame.sum(axis=1).max())


def unit_for(largest_s: float) -> tuple[str, float]:
    """The unit in which to show GPU times of up to this many seconds, and its length in seconds."""
    for unit, unit_s in (("GPU-h", 3600.0), ("GPU-min", 60.0)):
        if largest_s >= 20 * unit_s:
            return unit, unit_s
    return "GPU-s", 1.0
