"""Keeps the train steps that show the pace of the plan in force."""

from collections import deque
from math import sqrt
from typing import Final, NamedTuple

import numpy as np

from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem

_MOST_STEPS: Final = 32
_ALIKE: Final = 1.1
"""Ratio of rollout's work for a trained token within which steps count as having the same workload."""
_USUAL_SCATTER: Final = 0.25
"""Share of their length by which steps are taken to differ, until enough of them say otherwise."""


class Mean(NamedTuple):
    """Seconds of a step, and their standard error."""

    value_s: float
    error_s: float


class SettledSteps:
    """The last steps under one plan. Its first ones are left out, since their batches began under another plan."""

    def __init__(self, problem: Problem) -> None:
        self._batch_size = problem.batch_size
        self._unsettled = self._to_skip = min(problem.cycle.num_steps - 1, _MOST_STEPS // 4)
        self._rows: deque[tuple[float, float, int]] = deque(maxlen=_MOST_STEPS)
        self._works: deque[float] = deque(maxlen=_MOST_STEPS)  # of the same steps; 0 until it is known

    def __len__(self) -> int:
        return len(self._rows)

    def begin_plan(self) -> None:
        """Forget the steps of the last plan."""
        self._rows.clear()
        self._works.clear()
        self._to_skip = self._unsettled

    def add(self, step_s: float, wait_s: float, num_tokens: int) -> None:
        """Take in a step, of which the trainer waited so long for its batch."""
        if self._to_skip:
            self._to_skip -= 1
        else:
            self._rows.append((step_s, wait_s, num_tokens))
            self._works.append(0.0)

    def forget_unlike(self, work: float) -> None:
        """Note rollout's predicted time for a trained token, and forget the steps at which that was another."""
        self._works = deque((each or work for each in self._works), maxlen=_MOST_STEPS)
        while any(not 1 / _ALIKE <= each / work <= _ALIKE for each in self._works):
            self._works.popleft()
            self._rows.popleft()

    def step(self, sizes: TrajectorySizes) -> Mean:
        """Return the mean step, for batches of these lengths."""
        return self._mean(0, sizes)

    def wait(self, sizes: TrajectorySizes) -> Mean:
        """Return the trainer's mean wait, for batches of these lengths."""
        return self._mean(1, sizes)

    def _mean(self, column: int, sizes: TrajectorySizes) -> Mean:
        """Times are taken per trained token, so that neither a drift nor dropping long groups looks like a gain."""
        rows = np.array(self._rows, dtype=np.float64)
        times_s, tokens = rows[:, column], rows[:, 2]
        token_s = float(times_s.sum() / tokens.sum())
        squares = float(((times_s - token_s * tokens) ** 2).sum())
        squares += (_USUAL_SCATTER * float(rows[:, 0].mean())) ** 2
        expected_tokens = self._batch_size * float(sizes.context_tokens.mean())
        return Mean(token_s * expected_tokens, sqrt(squares) / float(tokens.sum()) * expected_tokens)
