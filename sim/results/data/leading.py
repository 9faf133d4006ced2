"""The order of metrics in side-by-side comparisons of runs."""

from collections.abc import Iterable
from math import isfinite, nan
from typing import Final

from libra.record.reader import Run

LEADING: Final = ("step_s", "trained_tokens_per_s", "output_tokens_per_s", "makespan_s", "gpu_time_s")
"""The headline metrics. A comparison of runs lists them first, and prints only these."""


def leading_first(runs: Iterable[Run]) -> list[str]:
    """Return the runs' metric names, starting with the `LEADING` metrics that any run has."""
    summaries = [run.summary for run in runs]
    known = [name for name in LEADING if any(isfinite(each.get(name, nan)) for each in summaries)]
    return list(dict.fromkeys([*known, *(name for each in summaries for name in each)]))
