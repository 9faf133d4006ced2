"""Ridge regression in bands, each leaning on all of them together, which lean on a prior.

With few rows in a band its coefficients are those of the whole, with few rows at all they are the prior's.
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
    """Coefficients [num_bands, d] of y ~ x . coefficients[band].

    band [n], x [n, d], y [n]; prior [d]. num_rows_whole: rows that the prior weighs as much as, against all rows.
    num_rows_band: rows that the whole weighs as much as, against those of one band.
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
