"""The order of the metrics when runs stand side by side."""

from collections.abc import Iterable
from math import isfinite, nan
from typing import Final

from libra.record.reader import Run

LEADING: Final = ("step_s", "trained_tokens_per_s", "output_tokens_per_s", "makespan_s", "gpu_time_s")
"""The metrics that a comparison begins with, and the only ones that it prints."""


def leading_first(runs: Iterable[Run]) -> list[str]:
    """Return the metrics of some runs, first those of `LEADING` that any of them knows."""
    summaries = [run.summary for run in runs]
    known = [name for name in LEADING if any(isfinite(each.get(name, nan)) for each in summaries)]
    return list(dict.fromkeys([*known, *(name for each in summaries for name in each)]))
