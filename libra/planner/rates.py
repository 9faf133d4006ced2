"""Plan-independent rollout costs for each TP size, which `libra.planner.step_model` combines."""

from dataclasses import dataclass, replace

import numpy as np

from libra.planner.concurrent_load import ConcurrentLoad
from libra.planner.contexts import Contexts, contexts_of
from libra.planner.history import TrajectorySizes, chance_of_longest
from libra.planner.problem import Problem
from libra.planner.replica_model import ReplicaModel, TrajectoryLoads
from libra.planner.staleness_model import Pace, independent_draws, is_paced
from libra.workloads.table import Floats, Ints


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


def degrees_of(problem: Problem, sizes: TrajectorySizes) -> list[ReplicaModel]:
    """Return a replica model for each TP size whose cost is known, smallest first."""
    return [ReplicaModel(cost, problem, sizes) for cost in sorted(problem.replicas, key=lambda cost: cost.tp)]


def rates_of(degrees: list[ReplicaModel], company: ConcurrentLoad) -> ReplicaRates:
    """Return the rollout costs of these replica models under the concurrent load `company`."""
    rows = [each.rates(company) for each in degrees]
    return ReplicaRates(np.array([each.cost.tp for each in degrees], dtype=np.int64), *np.array(rows).T)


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
        degrees = degrees_of(problem, sizes)
        durations_s = degrees[len(degrees) // 2].shared_life_s(load)
        num_draws = independent_draws(problem, durations_s, sizes)
        if is_paced(problem):
            pace = Pace(problem, durations_s, sizes, num_draws)
            lives_in_steps, num_started = pace.lives_in_steps, problem.batch_size * pace.started
            # Other batches do not delay the longest trajectory while it waits for a tool:
            #     concurrent trajectories = its own batch + its fraction of time generating * the others
            chance = chance_of_longest(durations_s, num_draws)
            generating = 1 - float(chance @ sizes.waits_s) / float(chance @ durations_s)
            own = problem.cycle.num_beginning
            others = max(0.0, pace.batches_in_a_cycle * problem.batch_size - own)
            load = ConcurrentLoad.of(problem, sizes, own + generating * others, num_draws)
        else:
            pace, num_started = None, problem.batch_size
            # The longest trajectory is in flight for the whole cycle, and the others in proportion.
            lives_in_steps = durations_s * problem.cycle.num_steps / durations_s.max()
            load = ConcurrentLoad.of(problem, sizes, num_draws=num_draws)
        contexts = contexts_of(problem, sizes, lives_in_steps, num_started)
        load = replace(load, reloaded=contexts.reloaded)
        return cls(pace, load, num_started, contexts)
