"""Warns when a router's given buckets keep the planner from a faster plan."""

from dataclasses import replace
from typing import Final

from libra.config._workload_facts import with_mean_skipping
from libra.config.planning import problem_of, workload_sizes
from libra.config.problem import planning_problem
from libra.config.resolve import Resolved
from libra.core.errors import UserError
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem
from libra.planner.search import solve
from libra.policies.routing.cmlfq_config import CmlfqConfig

_NOTABLE_GAIN: Final = 1.03


def bucket_warnings(resolved: Resolved) -> list[str]:
    """Return the warning for a run that plans. A job without lengths to plan with gets none."""
    try:
        if not resolved.experiment.global_resource_planner.enabled or not _has_fixed_buckets(resolved):
            return []
        return bucket_cost(resolved, problem_of(with_mean_skipping(resolved)), workload_sizes(resolved))
    except UserError:
        return []


def bucket_cost(resolved: Resolved, problem: Problem, sizes: TrajectorySizes) -> list[str]:
    """Return a warning if the problem's best plan would be notably faster without the buckets."""
    if not _has_fixed_buckets(resolved):
        return []
    mixes = planning_problem(resolved.experiment, None).constraints.mixes
    free = replace(problem, constraints=replace(problem.constraints, mixes=mixes))
    try:
        held, best = solve(problem, sizes), solve(free, sizes)
    except UserError:  # No split fits, which the planner itself reports.
        return []
    ratio = held.prediction.step_s / best.prediction.step_s
    if ratio < _NOTABLE_GAIN:
        return []
    router = resolved.policies["routing"].config
    fix = "set cmlfq_buckets_follow_plan: true" if isinstance(router, CmlfqConfig) else "change them"
    return [
        f"the router's buckets rule out {best.plan}, which is predicted to have {ratio - 1:.0%} more "
        f"throughput than the best plan that they allow; {fix}"
    ]


def _has_fixed_buckets(resolved: Resolved) -> bool:
    """Whether the router refuses any set of replicas that the pool's own settings allow."""
    experiment, router = resolved.experiment, resolved.policies["routing"].config
    if not callable(getattr(router, "check_replicas", None)):
        return False
    return planning_problem(experiment, router).constraints != planning_problem(experiment, None).constraints
