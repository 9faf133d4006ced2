"""Fits the steady step time of a job to the end times of its first steps.

Asynchronous steps come in bursts, so the difference between two end times depends on where the bursts fall. The
slope of a line through all of them does not. For steps x_1 .. x_n, the least-squares slope is

    step = sum of w_i x_i,  with w_i proportional to i (n + 1 - i)

On-policy steps are independent, and get equal weights. The interval comes from overlapping batch means (Meketon
and Schmeiser, 1984): the same estimate is made from every half of the steps, and their variance is that of the
whole.
"""

from dataclasses import dataclass
from math import sqrt
from typing import Final

import numpy as np

from libra.workloads.table import Floats

_STUDENT_T: Final = 3.182
"""The 97.5 % quantile for three degrees of freedom. Overlapping halves have about that many."""


@dataclass(frozen=True, slots=True)
class Fit:
    """A job's time as its first steps plus steady ones.

    Attributes:
        start_steps: The steps in which the pipeline fills.
        start_s: The time of those steps.
        step_s: The time of each later step.
        error: The half-width of the 95 % interval of `step_s`, as a fraction of it. It is 1 for a single step.
    """

    start_steps: int
    start_s: float
    step_s: float
    error: float

    def total_s(self, num_steps: int, factor: float = 1.0) -> float:
        """Return the time of `num_steps` steps, if the steady ones take `factor` times as long as fitted."""
        return self.start_s + (num_steps - self.start_steps) * self.step_s * factor


def fit_steps(ends_s: Floats, *, cycle: int, period: int, total_steps: int) -> Fit:
    """Fit the steady step time to a run's first steps.

    Args:
        ends_s: The time at which each step ended.
        cycle: The most steps for which a sample stays in the job. That many first steps are not steady.
        period: The steps after which evaluations and weight syncs repeat.
    """
    start_steps = min(cycle, len(ends_s) // 2)
    start_s = float(ends_s[start_steps - 1]) if start_steps else 0.0
    steps_s = np.diff(ends_s[start_steps:], prepend=start_s)
    # A moving average over one period gives every phase the same weight.
    period = min(period, len(steps_s))
    steps_s = np.convolve(steps_s, np.full(period, 1 / period), "valid")
    count, half = len(steps_s), len(steps_s) // 2
    if cycle == 2 and half > 2:  # Short and long steps then alternate, which cancels in an even number.
        half -= half % 2
    step_s = float(_weights(count, cycle) @ steps_s)
    if not (half and step_s):
        return Fit(start_steps, start_s, step_s, 1.0 if step_s else 0.0)
    halves = np.convolve(steps_s / step_s - 1, _weights(half, cycle), "valid")
    variance = float(np.mean(halves**2)) * half / (count - half)
    # The job itself is a sample too, and differs from seed to seed.
    return Fit(start_steps, start_s, step_s, _STUDENT_T * sqrt(variance * (1 + count / total_steps)))


def _weights(count: int, cycle: int) -> Floats:
    weights = np.arange(1, count + 1) * np.arange(count, 0, -1.0) if cycle > 1 else np.ones(count)
    return weights / weights.sum()
