"""The most throughput that a scenario allows on one seed, whatever the method and the layout."""

from contextlib import suppress
from dataclasses import replace
from math import nan

from libra.config.planning import problem_of
from libra.config.resolve import Resolved
from libra.core.errors import UserError
from libra.core.ids import NodeId, ReplicaId
from libra.cost.training.step_time import TrainCost
from libra.planner.problem import Problem
from libra.planner.train_options import train_layouts
from sim.model.bounds.any_setup import SetupBounds, setup_bounds
from sim.model.cluster import build_world
from sim.model.world.plan import ReplicaPlan


def bounds_of(resolved: Resolved, problem: Problem) -> SetupBounds:
    """Return bounds on the makespan under any of the problem's replicas and trainers. Raises ValueError."""
    world = build_world(resolved)
    assert world.cluster is not None
    replicas: list[ReplicaPlan] = []
    for cost in problem.replicas:
        with suppress(UserError):  # Beside a colocated trainer, the smallest may have no room.
            replicas.append(world.cluster.replica(ReplicaId(0), cost.tp, NodeId(0)))
    trainers = [
        TrainCost(problem.gpu, problem.model, layout, problem.train_cost, problem.gpus_per_node)
        for layout in train_layouts(problem, problem.num_gpus)
    ]
    if not trainers:
        raise ValueError("no trainer that the planner knows fits")
    timeout_s = resolved.private["sim"].tool_timeout_s
    return setup_bounds(world.workload, replicas, trainers, resolved.experiment, tool_timeout_s=timeout_s)


def least_makespan_s(resolved: Resolved) -> float:
    """Return the bound for a method that may start environments ahead, or nan for a job that has none."""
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
    except ValueError:  # It speculates, shares prompts, or runs out of them.
        return nan
