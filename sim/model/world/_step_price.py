"""The price of a whole train step, for a trainer that can use each trajectory's length."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class StepPrice:
    """A `TrainerPlan.step_s` that also prices lengths. A plain function in its place gets only the totals."""

    of_totals: Callable[[Any, int], float]
    of_lengths: Callable[[Sequence[int]], float]

    def __call__(self, num_tokens: float, num_trajectories: int) -> float:
        """Return the seconds for trajectories of equal length."""
        return self.of_totals(num_tokens, num_trajectories)


def whole_step_s(step_s: Callable[[int, int], float], lengths: Sequence[int]) -> float:
    """Return the seconds of a step on trajectories of these lengths."""
    if isinstance(step_s, StepPrice):
        return step_s.of_lengths(lengths)
    return step_s(sum(lengths), len(lengths))
