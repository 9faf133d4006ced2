"""The other trajectories that share the replicas with a batch's longest one, under any plan."""

from dataclasses import dataclass, field
from typing import Final

import numpy as np

from libra.planner._contexts import Tokens
from libra.planner.history import TrajectorySizes, expected_longest
from libra.planner.problem import Problem
from libra.workloads.table import Floats

QUEUE_PARTS: Final = 8
"""Positions in the queue for a start that are told apart."""


@dataclass(frozen=True, slots=True, eq=False)
class ConcurrentLoad:
    """The work beside a trajectory, if all trajectories of a cycle begin side by side.

    longest_tokens: output of the longest trajectory. overlap: by trajectory, the share of a cycle's work that others
    do while it generates, or before it may begin, [n]; no more than the concurrency limit lets them.
    queueing: for equal parts of those that begin together, how far they stand in the queue for a start, from 0
    (none) to 1 (its end), [parts, 1]. num_trajectories: whose work a cycle holds. num_draws: the independent
    trajectories that a batch amounts to. reloaded: what weight loads compute again, for each that starts.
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
        """See the class. By default, a cycle holds what the work ahead lets start, and siblings are independent."""
        output, cycle = sizes.output_tokens.astype(np.float64), problem.cycle
        num_trajectories = num_trajectories or cycle.num_trajectories
        num_draws = num_draws or cycle.num_beginning
        longest_tokens = expected_longest(output, num_draws)
        # All sequences get one token a step. So while one generates n tokens, another of m generates min(n, m).
        beside = _mean_of_the_shorter(output)
        if problem.counts_all_work:
            # Only its own batch begins beside it. The others generate evenly: E[m] tokens each in a whole cycle.
            own_batch = min(1.0, cycle.num_beginning / num_trajectories)
            beside = own_batch * beside + (1 - own_batch) * output.mean() * output / longest_tokens
        # Under the concurrency limit, only this share of the cycle's trajectories gets a token in each step.
        at_once = min(1.0, problem.max_concurrent_rollouts / num_trajectories)
        queued_share = cycle.num_queued / num_trajectories
        overlap = np.minimum(np.minimum(beside, at_once * output) / output.mean() + queued_share, 1.0)
        begun_share = 1.0 - cycle.num_queued / cycle.num_beginning
        positions = (np.arange(QUEUE_PARTS) + 0.5) / QUEUE_PARTS
        queueing = np.maximum(positions - begun_share, 0.0) / max(1.0 - begun_share, 1e-9)
        return cls(longest_tokens, overlap, queueing[:, None], num_trajectories, num_draws)


def _mean_of_the_shorter(values: Floats) -> Floats:
    """Return E[min(n, m)] for each value n, over all values m."""
    rising = np.sort(values)
    num_shorter = np.searchsorted(rising, values)
    sums = np.concatenate([[0.0], np.cumsum(rising)])
    return (sums[num_shorter] + (len(rising) - num_shorter) * values) / len(rising)
