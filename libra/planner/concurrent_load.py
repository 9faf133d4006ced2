"""A plan-independent model of the load that competes with a batch's longest trajectory."""

from dataclasses import dataclass, field
from typing import Final

import numpy as np

from libra.planner.contexts import Tokens
from libra.planner.history import TrajectorySizes, expected_longest
from libra.planner.problem import Problem
from libra.workloads.table import Floats

QUEUE_PARTS: Final = 8
"""The number of discrete positions used to model the queue of trajectories that wait to start."""


@dataclass(frozen=True, slots=True, eq=False)
class ConcurrentLoad:
    """The work of other trajectories that competes with a trajectory while it generates.

    The model assumes that all trajectories of a cycle run concurrently. A cycle lasts from a weight sync
    until the trajectories that it allowed to start have been trained on.

    Attributes:
        longest_tokens: The expected output of the longest trajectory.
        overlap: For each trajectory, the fraction of a cycle's work that others do while it generates or
            waits to start, [n]. The concurrency limit bounds it.
        queueing: How far back each equal slice of a batch is in the queue to start, from 0 (not queued) to 1
            (last), [slices, 1].
        num_trajectories: The number of trajectories in a cycle.
        num_draws: A batch's effective sample size, given that lengths within a group are correlated.
        reloaded: The context tokens recomputed after weight loads, per started trajectory.
    """

    longest_tokens: float
    overlap: Floats
    queueing: Floats
    num_trajectories: float
    num_draws: float
    reloaded: Tokens = field(default_factory=Tokens)

    @classmethod
    def of(
        cls, problem: Problem, sizes: TrajectorySizes, num_trajectories: float = 0.0, num_draws: float = 0.0
    ) -> "ConcurrentLoad":
        """Estimate the competing load for a planning problem and a sample of trajectory sizes.

        Args:
            num_trajectories: The concurrent trajectories. The default is all that the staleness limit admits.
            num_draws: The independent trajectories per batch. The default treats a group's samples as
                independent.
        """
        output, cycle = sizes.output_tokens.astype(np.float64), problem.cycle
        num_trajectories = num_trajectories or cycle.num_trajectories
        num_draws = num_draws or cycle.num_beginning
        longest_tokens = expected_longest(output, num_draws)
        # All sequences get one token a step. So while one generates n tokens, another of m generates min(n, m).
        beside = _mean_of_the_shorter(output)
        if problem.counts_all_work:
            # Only its own batch starts with it. The others generate at a constant rate, E[m] tokens each per
            # cycle.
            own_batch = min(1.0, cycle.num_beginning / num_trajectories)
            beside = own_batch * beside + (1 - own_batch) * output.mean() * output / longest_tokens
        # Under the concurrency limit, only this fraction of the cycle's trajectories gets a token per step.
        at_once = min(1.0, problem.max_concurrent_rollouts / num_trajectories)
        queued_share = cycle.num_queued / num_trajectories
        overlap = np.minimum(np.minimum(beside, at_once * output) / output.mean() + queued_share, 1.0)
        begun_share = 1.0 - cycle.num_queued / cycle.num_beginning
        positions = (np.arange(QUEUE_PARTS) + 0.5) / QUEUE_PARTS
        queueing = np.maximum(positions - begun_share, 0.0) / max(1.0 - begun_share, 1e-9)
        return cls(longest_tokens, overlap, queueing[:, None], num_trajectories, num_draws)


def _mean_of_the_shorter(values: Floats) -> Floats:
    """Return, for each value n, the mean of min(n, m) over all values m."""
    rising = np.sort(values)
    num_shorter = np.searchsorted(rising, values)
    sums = np.concatenate([[0.0], np.cumsum(rising)])
    return (sums[num_shorter] + (len(rising) - num_shorter) * values) / len(rising)
