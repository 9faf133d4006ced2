"""Hierarchical ridge regression, with separate coefficients for each band (subset) of rows.

Each band is shrunk towards the pooled fit, which is shrunk towards a prior. A band with few rows therefore
gets the pooled coefficients, or the prior's if there are few rows overall.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]
Ints = npt.NDArray[np.int64]


def banded_ridge(
    band: Ints,
    x: Floats,
    y: Floats,
    *,
    num_bands: int,
    prior: Sequence[float],
    num_rows_whole: float,
    num_rows_band: float,
) -> Floats:
    """Fit a ridge regression of `y` [n] on `x` [n, d], with separate coefficients for each subset of rows.

    The coefficients of each subset ("band") are shrunk towards a fit to all rows, which is shrunk towards
    `prior` [d]. The result has shape [num_bands, d].

    Args:
        band: The subset of each row, [n].
        num_rows_whole: The weight of the prior in the fit to all rows, in rows.
        num_rows_band: The weight of the fit to all rows in each subset's fit, in rows.
    """
    size = x.shape[1]
    moments, products = np.zeros((num_bands, size, size)), np.zeros((num_bands, size))
    order = np.argsort(band, kind="stable")
    ends = np.searchsorted(band[order], np.arange(num_bands + 1)).tolist()
    x, y = x[order], y[order]
    for index, (start, end) in enumerate(pairwise(ends)):
        mine = x[start:end]
        moments[index] = mine.T @ mine
        products[index] = mine.T @ y[start:end]
    unit = np.eye(size)
    whole = _solve(
        moments.sum(axis=0) + num_rows_whole * unit,
        products.sum(axis=0) + num_rows_whole * np.array(prior, dtype=np.float64),
    )
    return np.array(
        [
            _solve(own + num_rows_band * unit, product + num_rows_band * whole)
            for own, product in zip(moments, products, strict=True)
        ]
    )


def _solve(matrix: Floats, right: Floats) -> Floats:
    return np.asarray(np.linalg.solve(matrix, right), dtype=np.float64)
