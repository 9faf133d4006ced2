"""Plan-independent rollout costs for each TP size, which `libra.planner.step_model` combines.

The costs include the shortest step time that the staleness limits allow, given the trajectories' durations. The
docstrings and comments use these symbols:

    S   the step time                      A   the batches that may start ahead of the next step's
    T   its training time, T = t * S       K   the age limit, in steps
    L   the duration of a trajectory       I   the sync interval, in steps
    C   the cycle: the expected L of a batch's longest trajectory

Durations are stored as fractions of the cycle, l = L / C. Each limit is solved for c = C / S, the longest
cycle that it allows, in steps. Arrays over t have a row for each of `_TRAIN_SHARES`.

The first limit is on how far rollout runs ahead. Each weight sync lets one more batch start. A step needs a
batch of complete groups, so it can begin once at most A batches are unfinished. By then the started batches
have the ages S - T, 2 S - T, 3 S - T, ..., so S is the least time with

    sum over j = 1, 2, ... of P(a batch slot takes longer than j S - T to fill)  <=  A.            (1)

A batch slot is one group's place in a batch. If its group is discarded, for equal rewards or for its age,
another group starts, and their durations add up.

The second limit is on age, and applies if the trainer waits for old groups instead of dropping them. The wait
is the time by which a batch's longest trajectory exceeds K steps:

    S = T + E[max(L - K S, 0)].                                                                    (2)

This exceeds what the mean L would give, because an early batch does not make up for a late one. If I > 1,
both equations apply to a whole sync interval.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import numpy as np

from libra.core.asynchrony import NO_AGE_LIMIT
from libra.core.averages import expectation
from libra.planner.history import (
    GOLDEN,
    Contexts,
    TrajectorySizes,
    chance_of_longest,
    contexts_of,
    expected_longest,
)
from libra.planner.problem import Problem
from libra.planner.replica_model import ConcurrentLoad, ReplicaModel, TrajectoryLoads
from libra.workloads.table import Floats, Ints

_TRAIN_SHARES: Final = np.linspace(0.0, 1.0, 21)
"""The grid of t, the fraction of a step spent on training, on which the staleness limits are solved."""
_TYPICAL_ROW: Final = 10
"""The row of `_TRAIN_SHARES` used to estimate rollout's work, in which training takes half of a step."""
_NUM_GROUPS: Final = 512
_MIN_GROUPS: Final = 16
"""The minimum number of groups needed to estimate how similar the durations within a group are."""
_NUM_BATCHES: Final = 16
_BISECTIONS: Final = 14
_MIN_CYCLE: Final = 1e-3


def _is_paced(problem: Problem) -> bool:
    """Return whether predicting the step time needs the detailed staleness model, `Pace`.

    It is needed if, for example, newer groups can replace stragglers in a batch. Otherwise the duration of a
    batch's longest trajectory is enough.
    """
    if problem.has_two_limits:
        return True
    has_slack = problem.batches_ahead > 0 and problem.sync.config.mode != "none"
    return has_slack or problem.kept_share < 1


class _BatchSlots(NamedTuple):
    """The time and tokens needed to get each usable group of a batch, including discarded attempts.

    Each array has one row per candidate fraction of a step spent on training (`_TRAIN_SHARES`).

    Attributes:
        durations: The time to get each group, relative to a batch's longest trajectory, [rows, groups]. A
            discarded group has 0, and its time is added to its replacement's.
        num_kept: The number of groups that are not discarded.
        started: The tokens generated, relative to a mean batch.
        trained: The tokens trained on, relative to a mean batch.
    """

    durations: Floats
    num_kept: Floats
    started: Floats
    trained: Floats


class Pace:
    """Predicts the shortest step time that the staleness limits allow, from trajectory durations.

    Dropping stale groups removes the long ones, so batches have fewer tokens. So that no plan gains by
    dropping more, the step time is normalized to the tokens of a mean batch.

    Args:
        duration_s: Each trajectory's duration under load.
        num_draws: The effective number of independent trajectories in a batch (`independent_draws`).
    """

    def __init__(
        self, problem: Problem, duration_s: Floats, sizes: TrajectorySizes, num_draws: float
    ) -> None:
        self._problem = problem
        durations = duration_s / expected_longest(duration_s, num_draws)
        self._durations, self._tokens = _groups(durations, sizes, problem.group_size)
        # Multiples of two unrelated irrational numbers shuffle and filter the groups deterministically.
        self._has_advantage = np.arange(len(self._durations)) * np.sqrt(2.0) % 1.0 < problem.kept_share
        self._without_drops = self._slots_within(np.full(len(_TRAIN_SHARES), np.inf))
        cycles = np.minimum(self._within_work_ahead(), self._within_age(durations, num_draws))
        slots = self._slots(cycles)
        # The value of c for each t. More training never allows a longer cycle.
        self._cycles: Floats = np.minimum.accumulate(np.maximum(cycles * slots.trained, 1e-9))
        self.steps_in_a_cycle = float(self._cycles[0])
        """The steps that end while a batch's longest trajectory is generated, if training takes no time."""
        self.durations_in_steps: Floats = durations * cycles[_TYPICAL_ROW]
        """L / S: how many steps each trajectory is in flight."""
        self.started = float(slots.started[_TYPICAL_ROW] / slots.trained[_TYPICAL_ROW])
        """The tokens that are generated for each that is trained on."""
        # A batch starts all at once, and the groups that replace discarded ones start evenly.
        batches = cycles[_TYPICAL_ROW] * slots.started[_TYPICAL_ROW] + _TRAIN_SHARES[_TYPICAL_ROW]
        self.batches_in_a_cycle = max(float(batches), problem.batches_ahead + 1)
        """The batches whose work is done beside a batch's longest trajectory."""

    def step_s(self, cycle_s: Any, train_s: Any) -> Any:
        """Return the shortest step time that the staleness limits allow, for scalars or arrays.

        The result is below `train_s` if training is the bottleneck.

        Args:
            cycle_s: The expected duration of a batch's longest trajectory.
        """
        with np.errstate(divide="ignore", invalid="ignore"):
            ratio: Floats = np.fmax(train_s / cycle_s, 0.0)  # 0 / 0 counts as 0.
        # T / C = t / c(t) rises with t, so it gives t, and that gives c.
        share = np.interp(ratio, _TRAIN_SHARES / self._cycles, _TRAIN_SHARES)
        cycles = np.interp(share, _TRAIN_SHARES, self._cycles)
        # C + T = (c + t) S. Unlike S = C / c, this is stable where c is 0.
        return (cycle_s + train_s) / (cycles + share)

    def _within_work_ahead(self) -> Floats:
        """Return how many steps a batch's longest trajectory may last, given how far rollout may run ahead.

        Any longer, and too few groups complete in time. There is one result per candidate training share of a step.
        """
        problem = self._problem
        if problem.waits_for_old and not problem.has_two_limits and problem.kept_share == 1:
            return np.full(len(_TRAIN_SHARES), np.inf)  # The age limit is the stricter one.
        if problem.cycle.num_steps == 1:
            # On-policy, a step waits for its last slot: S = T + C E[max l], so c = (1 - t) / E[max l].
            durations = self._without_drops.durations[0, self._has_advantage]
            return (1 - _TRAIN_SHARES) / expected_longest(durations, problem.batch_size / problem.group_size)
        # Among the steps between two syncs, the last has the fewest spare batches, and the first the least
        # time.
        return np.minimum.reduce([self._in_time_for(number) for number in {1, problem.sync_interval}])

    def _in_time_for(self, number: int) -> Floats:
        """Return how many steps a batch's longest trajectory may last without delaying a given train step.

        There is one result per candidate fraction of a step spent on training.

        Args:
            number: That step's position after a weight sync, from 1.
        """
        # Solve the module's equation (1) for c.
        problem, interval = self._problem, self._problem.sync_interval
        # The right side of (1), in intervals. With half a group more, it holds for the expected order statistic.
        spare = (problem.batches_ahead + 1 - number + problem.group_size / problem.batch_size / 2) / interval
        # The age in steps of the newest batches when this step begins, [t, 1]. For I = 1 it is 1 - t.
        first_age = interval - (interval - number + 1) * _TRAIN_SHARES[:, None]

        def is_in_time(cycles: Floats) -> Any:
            slots = self._slots(cycles)
            # A slot takes c l steps, so the j with c l > first_age + (j - 1) I are ceil((c l - first_age) / I).
            # Their mean over the slots is the left side of (1).
            unfilled = np.ceil(np.maximum(cycles[:, None] * slots.durations - first_age, 0.0) / interval)
            return unfilled.sum(axis=1) <= spare * slots.num_kept

        # By Little's law, a larger c would keep more than `spare` intervals of work in flight.
        most = (spare + 1) * interval / float(self._durations.mean())
        return _largest(is_in_time, most)

    def _within_age(self, durations: Floats, num_draws: float) -> Floats:
        """Return how many steps a batch's longest trajectory may last if the trainer waits for stale groups.

        There is one result per candidate fraction of a step spent on training.

        Args:
            durations: Each trajectory's duration, relative to a batch's longest.
        """
        # Solve the module's equation (2) for c.
        problem, interval = self._problem, self._problem.sync_interval
        if not problem.waits_for_old or problem.max_head_offpolicyness >= NO_AGE_LIMIT:
            return np.full(len(_TRAIN_SHARES), np.inf)
        # The q-quantile of the maximum of n draws is the q^(1/n)-quantile of one draw.
        quantiles = (np.arange(_NUM_BATCHES) + 0.5) / _NUM_BATCHES
        longest = np.quantile(durations, quantiles ** (1 / num_draws))
        # Divided by S, (2) reads  idle = E[max(c l - in_time, 0)],  where idle = 1 - t and in_time = K for I = 1.
        idle = interval * (1 - _TRAIN_SHARES)
        in_time = self._max_group_steps() - idle
        # Suppose that the slowest fraction p of the batches is late, and has the fraction w of all l. Then
        #     idle = c w - p in_time,  so  c = (p in_time + idle) / w.
        # Any wrong p underestimates the wait, and so gives a larger c. Row j has j + 1 late batches.
        late_share = (np.arange(_NUM_BATCHES)[:, None] + 1) / _NUM_BATCHES
        late_weight = np.cumsum(longest[::-1])[:, None] / longest.sum()
        return ((late_share * in_time + idle) / late_weight).min(axis=0)

    def _max_group_steps(self) -> Floats:
        """Return how many steps a group may take before it is too stale, per candidate training share of a step.

        With a weight sync after every step, this is the staleness limit + 1 - the fraction of a step spent on
        training.
        """
        in_time, interval = self._problem.max_head_offpolicyness + 1, self._problem.sync_interval
        # More steps end before the next sync. Each must start by then, so its training time counts too.
        num_steps = -(-in_time // interval) * interval
        return num_steps - (1 + num_steps - in_time) * _TRAIN_SHARES

    def _slots(self, cycles: Floats) -> _BatchSlots:
        """Return the time and tokens needed to fill a batch if its longest trajectory lasts `cycles` train steps."""
        problem = self._problem
        if problem.waits_for_old or problem.batches_ahead == 0:
            return self._without_drops
        # A group is dropped once c l exceeds its allowed steps. The shortest is kept, so that the run
        # progresses.
        shortest = self._durations[self._has_advantage].min()
        return self._slots_within(np.maximum(self._max_group_steps() / cycles, shortest))

    def _slots_within(self, longest: Floats) -> _BatchSlots:
        """Return the time and tokens needed to fill a batch if groups that last beyond `longest` are dropped.

        Args:
            longest: The cutoffs, as fractions of the duration of a batch's longest trajectory.
        """
        problem, limit = self._problem, longest[:, None]
        is_in_time = self._durations <= limit
        is_kept = self._has_advantage & is_in_time
        # A slot runs groups until one is kept. That group is charged the time since the previous kept one.
        in_flight = np.minimum(self._durations, limit)
        filled = np.maximum.accumulate(np.cumsum(in_flight, axis=1) * is_kept, axis=1)
        durations = np.diff(filled, axis=1, prepend=0.0)
        num_kept = is_kept.sum(axis=1).astype(np.float64)
        tokens = self._tokens / self._tokens.mean()
        trained = (is_in_time * tokens).sum(axis=1) / is_in_time.sum(axis=1)
        # started = E[tokens generated until a group ends or is dropped] / P(it is kept)
        in_time_share = num_kept / self._has_advantage.sum()
        started = (tokens * in_flight / self._durations).mean(axis=1) / (in_time_share * problem.kept_share)
        return _BatchSlots(durations, num_kept, started, trained)


def independent_draws(problem: Problem, duration_s: Floats, sizes: TrajectorySizes) -> float:
    """Return a batch's effective sample size, given that the durations within a group are correlated.

    That many independent trajectories have the same expected longest duration as the batch. The result lies
    between the number of groups, for identical samples, and the number of trajectories.
    """
    num, members = problem.cycle.num_beginning, _siblings(sizes, problem.group_size)
    if problem.group_size == 1 or len(members) < _MIN_GROUPS:
        return num
    wanted_s = expected_longest(duration_s[members].max(axis=1), num / problem.group_size)
    counts = np.geomspace(num / problem.group_size, num, 4)
    return float(np.interp(wanted_s, [expected_longest(duration_s, count) for count in counts], counts))


def _siblings(sizes: TrajectorySizes, group_size: int) -> Ints:
    """Return the trajectory indices arranged into prompt groups, [groups, samples].

    The history does not record groups, so they are inferred from equal first prompt lengths.
    """
    by_prompt = np.argsort(sizes.prompt_tokens, kind="stable")
    return np.resize(by_prompt, (max(1, len(sizes) // group_size), group_size))


def _groups(durations: Floats, sizes: TrajectorySizes, group_size: int) -> tuple[Floats, Floats]:
    """Return the durations and output tokens of an evenly spaced, shuffled sample of the history's groups."""
    members = _siblings(sizes, group_size)
    of_groups, tokens = durations[members].max(axis=1), sizes.output_tokens[members].sum(axis=1)
    ranks = ((np.arange(_NUM_GROUPS) + 0.5) * GOLDEN % 1.0 * len(members)).astype(np.int64)
    drawn = np.argsort(of_groups, kind="stable")[ranks]
    return of_groups[drawn], tokens[drawn].astype(np.float64)


def _largest(holds: Callable[[Floats], Any], most: float) -> Floats:
    """Bisect elementwise for the largest values up to `most` for which the predicate `holds` is true."""
    low, high = np.full(len(_TRAIN_SHARES), _MIN_CYCLE), np.full(len(_TRAIN_SHARES), most)
    for _ in range(_BISECTIONS):
        middle = np.sqrt(low * high)
        is_met = holds(middle)
        low, high = np.where(is_met, middle, low), np.where(is_met, high, middle)
    return low


@dataclass(frozen=True, slots=True, eq=False)
class ReplicaRates:
    """The modelled rollout costs of a replica, as arrays with one entry per TP size, in increasing order.

    Attributes:
        work_s: The time that a mean trajectory adds to the replica's busy time.
        steps_s: The batch-independent part of a mean trajectory's decode steps.
        longest_s: The duration of a batch's longest trajectory when alone on the replica.
        overlap: The fraction of the other trajectories' work that delays the longest one.
        slots: The number of sequences that fit on the replica at once.
        load_s: The time per train step in which the replica serves nothing, because it loads weights.
    """

    tp: Ints
    work_s: Floats
    steps_s: Floats
    longest_s: Floats
    overlap: Floats
    slots: Floats
    load_s: Floats


def sizes_of(problem: Problem, sizes: TrajectorySizes) -> list[ReplicaModel]:
    """Return a replica model for each TP size whose cost is known, smallest first."""
    return [ReplicaModel(cost, problem, sizes) for cost in sorted(problem.replicas, key=lambda cost: cost.tp)]


def rates_of(tp_sizes: list[ReplicaModel], company: ConcurrentLoad) -> ReplicaRates:
    """Return the rollout costs of one replica model per TP size, given the competing trajectories `company`."""
    rows = [each.rates(company) for each in tp_sizes]
    return ReplicaRates(np.array([each.cost.tp for each in tp_sizes], dtype=np.int64), *np.array(rows).T)


def trajectory_loads(problem: Problem, sizes: TrajectorySizes, tp: int) -> TrajectoryLoads:
    """Return each trajectory's duration and work on a replica of size `tp`.

    Raises:
        UserError: If the TP size has no cost model.
    """
    # The caller simulates the steps, and adds their recomputation itself.
    alone = replace(problem, counts_all_work=False)
    return ReplicaModel(problem.replica(tp), alone, sizes).loads(ConcurrentLoad.of(alone, sizes))


@dataclass(frozen=True, slots=True, eq=False)
class SteadyState:
    """A plan-independent estimate of rollout's concurrency, staleness and context sizes in steady state.

    Attributes:
        num_started: The trajectories started per train step, including discarded ones.
    """

    pace: Pace | None
    company: ConcurrentLoad
    num_started: float
    contexts: Contexts

    @classmethod
    def of(cls, problem: Problem, sizes: TrajectorySizes) -> "SteadyState":
        """Estimate rollout's steady state for a planning problem and a sample of trajectory sizes.

        Relative durations are similar on all replicas, so the median TP size represents them all.
        """
        load = ConcurrentLoad.of(problem, sizes)
        tp_sizes = sizes_of(problem, sizes)
        durations_s = tp_sizes[len(tp_sizes) // 2].shared_duration_s(load)
        num_draws = independent_draws(problem, durations_s, sizes)
        if _is_paced(problem):
            pace = Pace(problem, durations_s, sizes, num_draws)
            durations_in_steps, num_started = pace.durations_in_steps, problem.batch_size * pace.started
            # Other batches do not delay the longest trajectory while it waits for a tool:
            #     concurrent trajectories = its own batch + its fraction of time generating * the others
            chance = chance_of_longest(durations_s, num_draws)
            generating = 1 - expectation(chance, sizes.waits_s) / expectation(chance, durations_s)
            own = problem.cycle.num_beginning
            others = max(0.0, pace.batches_in_a_cycle * problem.batch_size - own)
            load = ConcurrentLoad.of(problem, sizes, own + generating * others, num_draws)
        else:
            pace, num_started = None, problem.batch_size
            # The longest trajectory is in flight for the whole cycle, and the others in proportion.
            durations_in_steps = durations_s * problem.cycle.num_steps / durations_s.max()
            load = ConcurrentLoad.of(problem, sizes, num_draws=num_draws)
        contexts = contexts_of(problem, sizes, durations_in_steps, num_started)
        load = replace(load, reloaded=contexts.reloaded)
        return cls(pace, load, num_started, contexts)
