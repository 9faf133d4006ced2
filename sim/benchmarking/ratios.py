"""Throughput ratios between benchmarked methods, paired by seed."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import exp
from typing import Final

import numpy as np
import pandas as pd

from libra.record.frames import Frame
from libra.record.summary.data_text import Metrics
from sim.results.data.unused import OUTCOME
from sim.results.stats import difference_of_pairs
from sim.results.verdicts import Outcome, outcome_of, seeds_are_copies

THROUGHPUT: Final = "trained_tokens_per_s"
COMPARED: Final = [THROUGHPUT, *OUTCOME]
_RELATIVE_TOLERANCE: Final = 1e-9
"""The relative tolerance for floating-point differences between machines."""


@dataclass(frozen=True, slots=True)
class Ratio:
    """A throughput ratio's geometric mean over seeds, with its 95 % confidence interval (NaN for one seed)."""

    mean: float
    low: float
    high: float
    verdict: Outcome


def paired_ratio(scenarios: Sequence[tuple[Frame, Frame]]) -> Ratio:
    """Return a method's throughput relative to a baseline's, as a geometric mean over scenarios.

    Args:
        scenarios: For each scenario, the method's and the baseline's metrics, indexed by seed.
    """
    own, rival = (_mean_logarithm(runs) for runs in zip(*scenarios, strict=True))
    if all(seeds_are_copies(_pairs(*each)) for each in scenarios):
        own, rival = own[:1], rival[:1]
    found = difference_of_pairs(rival, own, "higher")
    mean, low, high = (exp(found[name]) for name in ("difference", "low", "high"))
    return Ratio(mean, low, high, outcome_of(found["verdict"], 100 * (mean - 1), 100 * (high - low) / 2))


def are_same_runs(own: Frame, rival: Frame) -> bool:
    """Return whether two methods took the same time for the same work on all of `own`'s seeds, up to rounding."""
    first, second = (runs.reindex(index=own.index, columns=COMPARED).to_numpy(float) for runs in (own, rival))
    return np.allclose(first, second, rtol=_RELATIVE_TOLERANCE, atol=0, equal_nan=True)


def _pairs(own: Frame, rival: Frame) -> list[tuple[Metrics, Metrics]]:
    return [(own.loc[seed].to_dict(), rival.loc[seed].to_dict()) for seed in own.index]


def _mean_logarithm(scenarios: Sequence[Frame]) -> np.ndarray:
    return np.log(pd.concat([runs[THROUGHPUT] for runs in scenarios], axis=1).to_numpy(float)).mean(axis=1)
