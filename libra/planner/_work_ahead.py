"""The step time that a limit on the work ahead allows, where younger groups take the place of stragglers.

Each weight sync lets one batch more start, and a step needs a batch of complete groups. With A batches ahead, it has
them once at most A batches are unfinished. If a step takes S, of which T is training, the batches that have started
are by then S - T, 2 S - T, 3 S - T, ... old. So S is the least time with

    sum over j = 1, 2, ... of P(a group lives longer than j S - T)  <=  A.

A group's life is a share of the cycle, the life of a batch's longest trajectory. A trainer that waits for old groups
also needs (K + 1) S >= cycle + T for the age limit K. With a sync interval, the same holds for a whole interval.
"""

from typing import Any, Final

import numpy as np

from libra.planner.history import expected_longest
from libra.planner.problem import Problem
from libra.workloads.table import Floats, Ints

_TRAIN_SHARES: Final = np.linspace(0.0, 1.0, 21)
_MOST_GROUPS: Final = 512
_BISECTIONS: Final = 24


def cycle_of(life_s: Floats, problem: Problem) -> float:
    """Return the expected life of a batch's longest trajectory."""
    return expected_longest(life_s, problem.cycle.num_beginning)


def group_lives(life_s: Floats, prompt_tokens: Ints, problem: Problem) -> Floats:
    """Return evenly spaced quantiles of a group's life, as shares of the cycle.

    A history does not say which trajectories were siblings, but those have first prompts of equal length.
    """
    by_prompt = life_s[np.argsort(prompt_tokens, kind="stable")]
    size = problem.group_size
    lives_s: Floats = np.resize(by_prompt, (max(1, len(life_s) // size), size)).max(axis=1)
    quantiles = np.quantile(lives_s, (np.arange(_MOST_GROUPS) + 0.5) / _MOST_GROUPS)
    return np.asarray(quantiles, dtype=np.float64) / cycle_of(life_s, problem)


class WorkAhead:
    """Relates the cycle to the step time.

    lives: those of `group_lives`. stretch: how much longer than the cycle a trajectory takes that the trainer waits
    for, since more batches are generated beside it; None if the trainer never waits.
    """

    def __init__(self, problem: Problem, lives: Floats, stretch: float | None) -> None:
        self._problem, self._lives, self._stretch = problem, lives, stretch
        # The longest cycle that keeps the pace, in steps, by the share of a step that is training.
        cycles = np.array([self._longest_cycle(share) for share in _TRAIN_SHARES])
        self._cycles: Floats = np.maximum(cycles, 1e-9)
        self.steps_in_a_cycle = float(self._cycles[0])
        """The steps that end while a batch's longest trajectory is generated, if training takes no time."""

    def step_s(self, cycle_s: Any, train_s: Any) -> Any:
        """Return the least step time, for numbers or arrays. It is below `train_s` where training sets the pace."""
        with np.errstate(divide="ignore", invalid="ignore"):
            ratio: Floats = np.nan_to_num(train_s / cycle_s)
        share = np.interp(ratio, _TRAIN_SHARES / self._cycles, _TRAIN_SHARES)
        cycles = np.interp(share, _TRAIN_SHARES, self._cycles)
        # The step is (cycle + training) / (cycles + share). Unlike cycle / cycles, this is stable where cycles is 0.
        return (cycle_s + train_s) / (cycles + share)

    def _longest_cycle(self, train_share: float) -> float:
        problem = self._problem
        interval = problem.sync_interval
        # Of the steps between two syncs, the last has the fewest batches to spare, and the first the least time.
        most = min(self._longest_for(number, train_share) for number in {1, interval})
        if self._stretch is None:
            return most
        in_time = problem.max_head_offpolicyness + 1
        num_steps = -(-in_time // interval) * interval
        return min(most, (num_steps - (1 + num_steps - in_time) * train_share) / self._stretch)

    def _longest_for(self, number: int, train_share: float) -> float:
        """Return the longest cycle, in steps, with which the step of this number after a sync begins in time."""
        problem, interval = self._problem, self._problem.sync_interval
        # Half a group more makes the condition that of the expected order statistic.
        spare = (problem.batches_ahead + 1 - number + problem.group_size / problem.batch_size / 2) / interval
        begins = interval - (interval - number + 1) * train_share
        low, high = 0.0, (spare + 1) * interval / float(self._lives.mean())
        for _ in range(_BISECTIONS):
            cycle = (low + high) / 2
            # For each life, the number of syncs whose batches would still have such a group unfinished.
            unfinished = np.ceil(np.maximum(cycle * self._lives - begins, 0.0) / interval).mean()
            low, high = (cycle, high) if unfinished <= spare else (low, cycle)
        return low
