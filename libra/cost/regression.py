# scipy has no type stubs, so the type checker cannot see its return types.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownArgumentType=false
"""Regression of measured durations on cost terms, for data in which some terms are collinear."""

import math
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt
from scipy import optimize

Floats: TypeAlias = npt.NDArray[np.float64]

_NOISE: Final = 0.1
"""The assumed relative error of one measured duration."""
_MIN_PRIOR_FRACTION: Final = 1e-3
"""The minimum fraction of the total time that a term has in the prior, so that the fit can increase it."""
_MIN_DURATION_S: Final = 1e-6
_BLOCK: Final = 96
"""The number of time intervals decorrelated together. Larger matrices make BLAS start threads, which is slow
on a busy host.
"""


def least_squares(features: Floats, seconds: Floats) -> Floats:
    """Return the non-negative least-squares coefficients."""
    scale = np.abs(features).max(axis=0)
    scale[scale == 0.0] = 1.0
    return optimize.nnls(features / scale, seconds)[0] / scale


def near_prior(features: Floats, seconds: Floats, prior: Floats, noise_s: float) -> Floats:
    """Fit positive coefficients that keep the proportions of `prior` unless the data contradict them.

    Changing a proportion by a factor of e costs as much as one residual of `noise_s`. The Huber loss keeps an
    outlier or a poor prior from dominating. If a feature is 0 in every row, its coefficient scales with the
    other coefficients.
    """
    sizes = np.abs(features).sum(axis=0)
    least = _MIN_PRIOR_FRACTION * float(sizes @ prior) / np.where(sizes > 0, sizes, np.inf)
    prior = np.maximum(prior, least)

    def residuals(logs: Floats) -> Floats:
        errors = (features @ (prior * np.exp(logs)) - seconds) / noise_s
        return np.concatenate([errors, logs - logs.mean()])

    start = np.full(len(prior), np.log(np.abs(seconds).sum() / np.abs(features @ prior).sum()))
    return prior * np.exp(optimize.least_squares(residuals, start, loss="huber").x)


def overhead_and_factor(work_s: Floats, seconds: Floats, assumed_s: float) -> Floats:
    """Fit `seconds = overhead + factor * work_s` to measured train steps, and return both coefficients.

    If steps are faster than predicted, the fit lowers the overhead before the factor, because the work is
    derived from the cost model and the overhead is only a guess.

    Args:
        work_s: Each step's compute time according to the cost model.
        assumed_s: The initial guess of the overhead.
    """
    seconds = np.maximum(seconds, _MIN_DURATION_S)
    features, noise_s = np.column_stack([np.ones(len(work_s)), work_s]), _NOISE * float(np.median(seconds))
    prior = np.array([min(assumed_s, max(float(np.median(seconds - work_s)), noise_s)), 1.0])
    errors_s = features @ near_prior(features, seconds, prior, noise_s) - seconds
    scatter_s = 1.48 * np.median(np.abs(errors_s))  # A robust estimate of the standard deviation.
    spare = max(0, len(seconds) - 2)  # With fewer steps, the assumed noise gets more weight.
    return near_prior(features, seconds, prior, math.sqrt((spare * scatter_s**2 + noise_s**2) / (spare + 1)))


def decorrelated(rows: Floats, started_s: Floats, ended_s: Floats, jitter_s: float) -> Floats:
    """Whiten regression rows whose errors are correlated because their time intervals overlap.

    This is generalized least squares.

    Args:
        jitter_s: The timestamp noise, expressed as the length of an interval with the same error variance.
    """
    order = np.argsort(started_s, kind="stable")
    parts: list[Any] = []
    for block in np.array_split(order, -(-len(order) // _BLOCK)):
        first, last = started_s[block], ended_s[block]
        shared_s = np.maximum(0.0, np.minimum.outer(last, last) - np.maximum.outer(first, first))
        lower = np.linalg.cholesky(shared_s + jitter_s * np.eye(len(block)))
        parts.append(np.linalg.solve(lower, rows[block]))
    return np.concatenate(parts)


def decorrelated_noise(seconds: Floats) -> float:
    """Return the expected error of a regression row after whitening by `decorrelated`.

    The median of the durations in `seconds` is assumed to have a relative error of `_NOISE`.
    """
    return _NOISE * float(np.sqrt(np.median(seconds)))
