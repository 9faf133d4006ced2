"""The mean and the percentiles of a sample that may be empty."""

from collections.abc import Sequence
from math import nan
from typing import Any

import numpy as np
import numpy.typing as npt


def mean(values: npt.NDArray[Any] | Sequence[float], otherwise: float = nan) -> float:
    """Return the mean, or `otherwise` if there are no values."""
    return float(np.mean(values)) if len(values) else otherwise


def percentile(values: npt.NDArray[Any], percent: float) -> float:
    """Return the linearly interpolated percentile, or nan if there are no values."""
    return float(np.percentile(values, percent)) if len(values) else nan


def expectation(chances: npt.NDArray[Any], values: npt.NDArray[Any]) -> float:
    """Return `chances @ values` without BLAS, whose threads cost more time than they save on one vector."""
    return float(np.einsum("i,i", chances, values))
