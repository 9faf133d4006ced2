"""Steady-state train step timings under the current GPU plan."""

from collections import deque
from math import sqrt
from typing import Final, NamedTuple

import numpy as np

from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem

_MAX_STEPS: Final = 32
_MAX_WORKLOAD_RATIO: Final = 1.1
"""The largest ratio of rollout time per trained token at which two steps count as having the same workload."""
_PRIOR_RELATIVE_STD: Final = 0.25
"""The assumed relative variation of step times, until enough steps have been measured."""


class Mean(NamedTuple):
    """A mean duration per train step and its standard error, in seconds."""

    value_s: float
    error_s: float


class SettledSteps:
    """The timings of recent train steps under one plan (a division of GPUs between trainer and rollout).

    The plan's first steps are skipped, because their batches started under the previous plan.
    """

    def __init__(self, problem: Problem) -> None:
        self._batch_size = problem.batch_size
        self._unsettled = self._to_skip = min(problem.cycle.num_steps - 1, _MAX_STEPS // 4)
        self._rows: deque[tuple[float, float, int]] = deque(maxlen=_MAX_STEPS)
        # Rollout time per trained token for each step in `_rows`, or 0 until known.
        self._works: deque[float] = deque(maxlen=_MAX_STEPS)

    def __len__(self) -> int:
        return len(self._rows)

    def begin_plan(self) -> None:
        """Discard the previous plan's timings, and start measuring a new plan."""
        self._rows.clear()
        self._works.clear()
        self._to_skip = self._unsettled

    def add(self, step_s: float, wait_s: float, num_tokens: int) -> None:
        """Record a train step's duration, and the part of it (`wait_s`) spent waiting for the batch."""
        if self._to_skip:
            self._to_skip -= 1
        else:
            self._rows.append((step_s, wait_s, num_tokens))
            self._works.append(0.0)

    def forget_unlike(self, work: float) -> None:
        """Discard the recorded steps up to the last one whose workload differs from the current workload.

        Args:
            work: The current workload, as predicted rollout time per trained token. Steps added since the
                last call are taken to have this workload.
        """
        self._works = deque((each or work for each in self._works), maxlen=_MAX_STEPS)
        while any(not 1 / _MAX_WORKLOAD_RATIO <= each / work <= _MAX_WORKLOAD_RATIO for each in self._works):
            self._works.popleft()
            self._rows.popleft()

    def step(self, sizes: TrajectorySizes) -> Mean:
        """Return the mean step time, rescaled to a batch with the mean trajectory length of `sizes`."""
        return self._mean(0, sizes)

    def wait(self, sizes: TrajectorySizes) -> Mean:
        """Return the trainer's mean wait for a batch, rescaled to the mean trajectory length of `sizes`."""
        return self._mean(1, sizes)

    def _mean(self, column: int, sizes: TrajectorySizes) -> Mean:
        """Return the mean step time (`column` 0) or wait (1), rescaled to the mean trajectory length of `sizes`.

        Times are averaged per trained token, so that neither length drift nor dropping long groups looks like
        a speedup.
        """
        rows = np.array(self._rows, dtype=np.float64)
        times_s, tokens = rows[:, column], rows[:, 2]
        token_s = float(times_s.sum() / tokens.sum())
        squares = float(((times_s - token_s * tokens) ** 2).sum())
        squares += (_PRIOR_RELATIVE_STD * float(rows[:, 0].mean())) ** 2
        expected_tokens = self._batch_size * float(sizes.trained_tokens.mean())
        return Mean(token_s * expected_tokens, sqrt(squares) / float(tokens.sum()) * expected_tokens)
