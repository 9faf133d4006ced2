"""The rates of replicas of each TP size, whatever the plan. `libra.planner.step_model` combines them."""

from dataclasses import dataclass, replace

import numpy as np

from libra.planner._concurrent_load import ConcurrentLoad
from libra.planner._contexts import Contexts, contexts_of
from libra.planner._pace import Pace, independent_draws, is_paced
from libra.planner._replica_model import ReplicaModel, TrajectoryLoads
from libra.planner.history import TrajectorySizes, chance_of_longest
from libra.planner.problem import Problem
from libra.workloads.table import Floats, Ints


@dataclass(frozen=True, slots=True, eq=False)
class ReplicaRates:
    """One entry a TP degree, rising, [d]; seconds.

    work_s: what a mean trajectory adds to a replica's time. steps_s: the steps of a mean trajectory without what
    sequences add to them. longest_s: the duration of the longest trajectory of a batch on a replica that it has to
    itself. overlap: share of a cycle's work that others do meanwhile. slots: sequences that a replica
    holds at once. load_s: how long it serves nothing in a train step, because it takes new weights.
    """

    tp: Ints
    work_s: Floats
    steps_s: Floats
    longest_s: Floats
    overlap: Floats
    slots: Floats
    load_s: Floats


def replica_rates(problem: Problem, sizes: TrajectorySizes) -> ReplicaRates:
    """Rates of all degrees whose cost the problem has."""
    return rates_of(degrees_of(problem, sizes), SteadyState.of(problem, sizes).company)


def degrees_of(problem: Problem, sizes: TrajectorySizes) -> list[ReplicaModel]:
    """Return the replicas of each size whose cost is known, the smallest first."""
    return [ReplicaModel(cost, problem, sizes) for cost in sorted(problem.replicas, key=lambda cost: cost.tp)]


def rates_of(degrees: list[ReplicaModel], company: ConcurrentLoad) -> ReplicaRates:
    """Return their rates under this load."""
    rows = [each.rates(company) for each in degrees]
    return ReplicaRates(np.array([each.cost.tp for each in degrees], dtype=np.int64), *np.array(rows).T)


def trajectory_loads(problem: Problem, sizes: TrajectorySizes, tp: int) -> TrajectoryLoads:
    """By the same law as `replica_rates`, trajectory by trajectory. Raises UserError for a degree without a cost."""
    # The caller plays the steps, and adds what they recompute.
    alone = replace(problem, counts_all_work=False)
    return ReplicaModel(problem.replica(tp), alone, sizes).loads(ConcurrentLoad.of(alone, sizes))


@dataclass(frozen=True, slots=True, eq=False)
class SteadyState:
    """How trajectories pass through rollout under any plan. num_started: for each step, discarded ones included."""

    pace: Pace | None
    company: ConcurrentLoad
    num_started: float
    contexts: Contexts

    @classmethod
    def of(cls, problem: Problem, sizes: TrajectorySizes) -> "SteadyState":
        """Durations keep their proportions on other replicas, so those on one of a middle size stand for all."""
        company = ConcurrentLoad.of(problem, sizes)
        if not (problem.counts_all_work or is_paced(problem)):
            return cls(None, company, problem.batch_size, Contexts())
        degrees = degrees_of(problem, sizes)
        durations_s = degrees[len(degrees) // 2].shared_life_s(company)
        num_draws = independent_draws(problem, durations_s, sizes)
        if is_paced(problem):
            pace = Pace(problem, durations_s, sizes, num_draws)
            lives_in_steps, num_started = pace.lives_in_steps, problem.batch_size * pace.started
            # What other batches do while the longest trajectory waits for a tool does not delay it:
            #     trajectories beside it = its own batch + the share of its time in which it generates * the others
            chance = chance_of_longest(durations_s, num_draws)
            generating = 1 - float(chance @ sizes.waits_s) / float(chance @ durations_s)
            own = problem.cycle.num_beginning
            others = max(0.0, pace.batches_in_a_cycle * problem.batch_size - own)
            company = ConcurrentLoad.of(problem, sizes, own + generating * others, num_draws)
        else:
            pace, num_started = None, problem.batch_size
            # The longest is in flight for all steps of a cycle, and the others in proportion.
            lives_in_steps = durations_s * problem.cycle.num_steps / durations_s.max()
            company = ConcurrentLoad.of(problem, sizes, num_draws=num_draws)
        if not problem.counts_all_work:
            return cls(pace, company, num_started, Contexts())
        contexts = contexts_of(problem, sizes, lives_in_steps, num_started)
        company = replace(company, reloaded=contexts.reloaded)
        return cls(pace, company, num_started, contexts)


# Their released names.
Company = ConcurrentLoad
Degree = ReplicaModel
Flow = SteadyState
