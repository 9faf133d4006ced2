"""An upper bound on a benchmark scenario's throughput for one seed, under any method and GPU layout."""

from contextlib import suppress
from dataclasses import replace
from math import nan

from libra.core.errors import UserError
from libra.core.ids import NodeId, ReplicaId
from libra.cost.training.step_time import TrainCost
from libra.job.planning import problem_of
from libra.job.resolved import Resolved
from libra.planner.problem import Problem
from libra.planner.train_options import train_layouts
from sim.backend.bounds.any_setup import SetupBounds, setup_bounds
from sim.backend.cluster import build_backend
from sim.backend.plan import ReplicaPlan
from sim.backend.tool_timeout import sim_config


def bounds_of(resolved: Resolved, problem: Problem) -> SetupBounds:
    """Return lower bounds on the makespan over all of the problem's rollout and trainer layouts.

    Raises `ValueError` if the job cannot be bounded.
    """
    world = build_backend(resolved)
    assert world.cluster is not None
    replicas: list[ReplicaPlan] = []
    for cost in problem.replicas:
        with suppress(UserError):  # Next to a colocated trainer, the smallest TP size may not fit.
            replicas.append(world.cluster.replica(ReplicaId(0), cost.tp, NodeId(0)))
    trainers = [
        TrainCost(problem.gpu, problem.model, layout, problem.train_cost, problem.gpus_per_node)
        for layout in train_layouts(problem, problem.num_gpus)
    ]
    if not trainers:
        raise ValueError("no trainer that the planner knows fits")
    timeout_s = sim_config(resolved).call_limit_s
    return setup_bounds(world.workload, replicas, trainers, resolved.experiment, tool_timeout_s=timeout_s)


def least_makespan_s(resolved: Resolved) -> float:
    """Return a lower bound on a job's makespan under any GPU layout, or NaN if none can be computed.

    The bound holds even if tool sandboxes are started ahead of time.
    """
    problem = problem_of(resolved)
    sizes = {
        "train_tp_size": 0,
        "train_pp_size": 0,
        "train_dp_size": 0,
        "train_cp_size": 1,
        "train_ep_size": 0,
    }
    try:
        return bounds_of(
            resolved, replace(problem, trainer=replace(problem.trainer, **sizes))
        ).started_ahead_s
    except ValueError:  # The job uses speculative decoding or shared prompts, or runs out of prompts.
        return nan
