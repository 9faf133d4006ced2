"""The time model of a whole train step, for trainers whose time depends on each trajectory's length."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class StepPrice:
    """A train step time model that accepts either batch totals or individual trajectory lengths.

    Use it instead of a plain function as `TrainerPlan.step_s` if the lengths matter. A plain function
    receives only the totals.
    """

    of_totals: Callable[[Any, int], float]
    of_lengths: Callable[[Sequence[int]], float]

    def __call__(self, num_tokens: float, num_trajectories: int) -> float:
        """Return the seconds of a train step, assuming trajectories of equal length."""
        return self.of_totals(num_tokens, num_trajectories)


def whole_step_s(step_s: Callable[[int, int], float], lengths: Sequence[int]) -> float:
    """Return the seconds of a train step on trajectories of the given lengths."""
    if isinstance(step_s, StepPrice):
        return step_s.of_lengths(lengths)
    return step_s(sum(lengths), len(lengths))
