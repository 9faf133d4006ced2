"""The step time that the limits on staleness allow, given how long trajectories live.

Lives are shares of the cycle, the expected life of a batch's longest trajectory. A step takes S, of which T is
training.

The work ahead. Each weight sync lets one batch more start, and a step needs a batch of complete groups. With A
batches ahead, it has them once at most A batches are unfinished. The batches that have started are by then S - T,
2 S - T, 3 S - T, ... old. So S is the least time with

    sum over j = 1, 2, ... of P(a place takes longer than j S - T to fill)  <=  A.

A place in a batch is filled by its first group, unless that is discarded for equal rewards or for its age. Another
group then starts, and their lives add up.

The age limit K, for a trainer that waits for old groups. It waits for as long as a batch's longest trajectory L
outlives the K steps that may pass meanwhile, so S = T + E[max(L - K S, 0)]. This exceeds what the mean L would give,
because a batch that is early does not make up for one that is late.

With a sync interval, both hold for a whole interval.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import numpy as np

from libra.core._asynchrony import NO_AGE_LIMIT
from libra.planner.history import GOLDEN, TrajectorySizes, expected_longest
from libra.planner.problem import Problem
from libra.workloads.table import Floats, Ints

_TRAIN_SHARES: Final = np.linspace(0.0, 1.0, 21)
_USUAL: Final = 10
"""The row of `_TRAIN_SHARES` at which the work of rollout is estimated: training takes half of a step."""
_NUM_GROUPS: Final = 512
_LEAST_GROUPS: Final = 16
"""A history with fewer groups cannot tell how alike siblings are."""
_NUM_BATCHES: Final = 16
_BISECTIONS: Final = 14
_LEAST_CYCLE: Final = 1e-3


def is_paced(problem: Problem) -> bool:
    """Return whether the step time needs a `Pace`. Otherwise it follows from the cycle alone."""
    if problem.has_two_limits:
        return True
    has_slack = problem.batches_ahead > 0 and problem.sync.config.mode != "none"
    return problem.counts_all_work and (has_slack or problem.kept_share < 1)


class _Places(NamedTuple):
    """What it takes to fill the places of batches, with a row for each share of training.

    lives: of the places, [shares, groups], with 0 for each discarded group. num_kept: the other groups. started: the
    tokens that are generated for each token of a mean batch. trained: those of them that are trained on.
    """

    lives: Floats
    num_kept: Floats
    started: Floats
    trained: Floats


class Pace:
    """Relates the cycle to the step time. life_s: of each trajectory among the others. num_draws: see
    `independent_draws`.

    Where old groups are dropped, the trained ones are shorter than the mean. A step then stands for the time in which
    as many tokens are trained on as a mean batch has, so that no plan gains by dropping more.
    """

    def __init__(self, problem: Problem, life_s: Floats, sizes: TrajectorySizes, num_draws: float) -> None:
        self._problem = problem
        lives = life_s / expected_longest(life_s, num_draws)
        self._lives, self._tokens = _groups(lives, sizes, problem.group_size)
        # Multiples of two unrelated irrational numbers order the groups and filter them, without chance.
        self._has_advantage = np.arange(len(self._lives)) * np.sqrt(2.0) % 1.0 < problem.kept_share
        self._all_fresh = self._places_within(np.full(len(_TRAIN_SHARES), np.inf))
        cycles = np.minimum(self._within_work_ahead(), self._within_age(lives, num_draws))
        places = self._places(cycles)
        # The longest cycle that keeps the pace, in steps, by the share of a step that is training.
        self._cycles: Floats = np.minimum.accumulate(np.maximum(cycles * places.trained, 1e-9))
        self.steps_in_a_cycle = float(self._cycles[0])
        """The steps that end while a batch's longest trajectory is generated, if training takes no time."""
        self.lives_in_steps: Floats = lives * cycles[_USUAL]
        """How many steps each trajectory is in flight."""
        self.started = float(places.started[_USUAL] / places.trained[_USUAL])
        """The tokens that are generated for each that is trained on."""
        # A batch starts all at once, and the groups that replace discarded ones start evenly.
        batches = cycles[_USUAL] * places.started[_USUAL] + _TRAIN_SHARES[_USUAL]
        self.batches_in_a_cycle = max(float(batches), problem.batches_ahead + 1)
        """The batches whose work is done beside a batch's longest trajectory."""

    def step_s(self, cycle_s: Any, train_s: Any) -> Any:
        """Return the least step time, for numbers or arrays. It is below `train_s` where training sets the pace."""
        with np.errstate(divide="ignore", invalid="ignore"):
            ratio: Floats = np.nan_to_num(train_s / cycle_s)
        share = np.interp(ratio, _TRAIN_SHARES / self._cycles, _TRAIN_SHARES)
        cycles = np.interp(share, _TRAIN_SHARES, self._cycles)
        # The step is (cycle + training) / (cycles + share). Unlike cycle / cycles, this is stable where cycles is 0.
        return (cycle_s + train_s) / (cycles + share)

    def _within_work_ahead(self) -> Floats:
        """Return the longest cycle, in steps, with which enough groups are complete in time."""
        problem = self._problem
        if problem.waits_for_old and not problem.has_two_limits and problem.kept_share == 1:
            return np.full(len(_TRAIN_SHARES), np.inf)  # The age limit is the stricter one.
        if problem.cycle.num_steps == 1:  # Every step waits for the last of its own places.
            lives = self._all_fresh.lives[0, self._has_advantage]
            return (1 - _TRAIN_SHARES) / expected_longest(lives, problem.batch_size / problem.group_size)
        # Of the steps between two syncs, the last has the fewest batches to spare, and the first the least time.
        return np.minimum.reduce([self._in_time_for(number) for number in {1, problem.sync_interval}])

    def _in_time_for(self, number: int) -> Floats:
        """Return the longest cycle, in steps, with which the step of this number after a sync begins in time."""
        problem, interval = self._problem, self._problem.sync_interval
        # Half a group more makes the condition that of the expected order statistic.
        spare = (problem.batches_ahead + 1 - number + problem.group_size / problem.batch_size / 2) / interval
        begins = interval - (interval - number + 1) * _TRAIN_SHARES[:, None]

        def is_in_time(cycles: Floats) -> Any:
            places = self._places(cycles)
            # For each life, the number of syncs whose batches would still have such a place unfilled.
            unfilled = np.ceil(np.maximum(cycles[:, None] * places.lives - begins, 0.0) / interval)
            return unfilled.sum(axis=1) <= spare * places.num_kept

        return _largest(is_in_time, (spare + 1) * interval / float(self._lives.mean()))

    def _within_age(self, lives: Floats, num_draws: float) -> Floats:
        """Return the longest cycle, in steps, that a trainer which waits for old groups allows."""
        problem, interval = self._problem, self._problem.sync_interval
        if not problem.waits_for_old or problem.max_head_offpolicyness >= NO_AGE_LIMIT:
            return np.full(len(_TRAIN_SHARES), np.inf)
        parts = (np.arange(_NUM_BATCHES) + 0.5) / _NUM_BATCHES
        longest = np.quantile(lives, parts ** (1 / num_draws))
        # Row j holds for the batches that are among the j + 1 latest, of all `_NUM_BATCHES`.
        late_share = (np.arange(_NUM_BATCHES)[:, None] + 1) / _NUM_BATCHES
        late_lives = np.cumsum(longest[::-1])[:, None] / longest.sum()
        idle = interval * (1 - _TRAIN_SHARES)
        return ((late_share * (self._oldest() - idle) + idle) / late_lives).min(axis=0)

    def _oldest(self) -> Floats:
        """Return the steps that a group may live before it is too old."""
        in_time, interval = self._problem.max_head_offpolicyness + 1, self._problem.sync_interval
        num_steps = -(-in_time // interval) * interval
        return num_steps - (1 + num_steps - in_time) * _TRAIN_SHARES

    def _places(self, cycles: Floats) -> _Places:
        problem = self._problem
        if problem.waits_for_old or problem.batches_ahead == 0:
            return self._all_fresh
        # The shortest groups always stay, so that the run goes on.
        return self._places_within(
            np.maximum(self._oldest() / cycles, self._lives[self._has_advantage].min())
        )

    def _places_within(self, longest_lives: Floats) -> _Places:
        problem, limit = self._problem, longest_lives[:, None]
        is_kept = self._has_advantage & (self._lives <= limit)
        lived = np.minimum(self._lives, limit)
        ends = np.cumsum(lived, axis=1)
        filled = np.maximum.accumulate(ends * is_kept, axis=1)
        num_kept = is_kept.sum(axis=1).astype(np.float64)
        fresh_share = num_kept / self._has_advantage.sum()
        tokens = self._tokens / self._tokens.mean()
        trained = ((self._lives <= limit) * tokens).sum(axis=1) / (self._lives <= limit).sum(axis=1)
        started = (tokens * lived / self._lives).mean(axis=1) / (fresh_share * problem.kept_share)
        return _Places(np.diff(filled, axis=1, prepend=0.0), num_kept, started, trained)


def independent_draws(problem: Problem, life_s: Floats, sizes: TrajectorySizes) -> float:
    """Return how many independent trajectories have as long a longest one as a batch, whose siblings are alike."""
    num, members = problem.cycle.num_beginning, _siblings(sizes, problem.group_size)
    if problem.group_size == 1 or len(members) < _LEAST_GROUPS:
        return num
    wanted_s = expected_longest(life_s[members].max(axis=1), num / problem.group_size)
    counts = np.geomspace(num / problem.group_size, num, 4)
    return float(np.interp(wanted_s, [expected_longest(life_s, count) for count in counts], counts))


def _siblings(sizes: TrajectorySizes, group_size: int) -> Ints:
    """Return the history's entries as groups, [groups, samples].

    A history does not say which trajectories were siblings, but those have first prompts of equal length.
    """
    by_prompt = np.argsort(sizes.prompt_tokens, kind="stable")
    return np.resize(by_prompt, (max(1, len(sizes) // group_size), group_size))


def _groups(lives: Floats, sizes: TrajectorySizes, group_size: int) -> tuple[Floats, Floats]:
    """Return the lives and output tokens of groups, spread evenly over those of the history, in a mixed order."""
    members = _siblings(sizes, group_size)
    group_lives, tokens = lives[members].max(axis=1), sizes.output_tokens[members].sum(axis=1)
    ranks = ((np.arange(_NUM_GROUPS) + 0.5) * GOLDEN % 1.0 * len(members)).astype(np.int64)
    drawn = np.argsort(group_lives, kind="stable")[ranks]
    return group_lives[drawn], tokens[drawn].astype(np.float64)


def _largest(holds: Callable[[Floats], Any], most: float) -> Floats:
    """Return, for each share of training, the largest cycle up to `most` for which a condition holds."""
    low, high = np.full(len(_TRAIN_SHARES), _LEAST_CYCLE), np.full(len(_TRAIN_SHARES), most)
    for _ in range(_BISECTIONS):
        middle = np.sqrt(low * high)
        is_met = holds(middle)
        low, high = np.where(is_met, middle, low), np.where(is_met, high, middle)
    return low
