"""Warnings that the planner may miss the best plan.

It can do so if the job uses features that the planner does not model, or if the router restricts TP sizes.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from libra.config.schema import DEFAULT_KINDS
from libra.core.errors import UserError
from libra.job.planning import problem_of, workload_sizes
from libra.job.problem import planning_problem
from libra.job.resolved import Resolved
from libra.job.workload import filters_groups, with_mean_skipping
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem
from libra.planner.search import solve
from libra.policies.routing.cmlfq_config import CmlfqConfig
from libra.workloads.environment import EnvironmentWorkload

_MODELLED_ROUTERS: Final = ("load_balance", "cmlfq", "cmlfq_cost", "oracle")

_NOTABLE_GAIN: Final = 1.03


def unmodelled_warnings(resolved: Resolved) -> list[str]:
    """Return a warning if the job uses features that the planner's step time model ignores."""
    features = list(_unmodelled_features(resolved))
    if not features:
        return []
    return [
        f"the step time model leaves out {', '.join(features)}, so another layout may be faster; "
        "check it with `python -m sim search`, which simulates each layout"
    ]


def _unmodelled_features(resolved: Resolved) -> Iterator[str]:
    experiment = resolved.experiment
    for role in ("admission", "training"):
        if (kind := resolved.policies[role].entry.kind) != DEFAULT_KINDS[role]:
            yield f"the {role} policy {kind}"
    if (kind := resolved.policies["routing"].entry.kind) not in _MODELLED_ROUTERS:
        yield f"the router {kind}"
    if not experiment.partial_rollout and experiment.batches_ahead:
        yield "partial_rollout: false"
    if not experiment.heterogeneous_rollout.engine.enable_prefix_caching:
        yield "enable_prefix_caching: false"
    if _has_finer_costs(resolved):
        yield "the calibration of these replicas, which not all TP sizes have"
    if experiment.start_ahead.enabled:
        yield "start_ahead"
    faults = getattr(resolved.private.get("sim"), "faults", None)
    if faults is not None and faults != type(faults)():
        yield "sim.faults"
    workload = experiment.workload
    has_no_rewards = isinstance(workload, EnvironmentWorkload) and workload.simulated is None
    if filters_groups(experiment) and has_no_rewards:
        yield "the groups that dynamic sampling will discard"


def _has_finer_costs(resolved: Resolved) -> bool:
    """Return whether the planner ignores calibrated replica costs that the job itself uses.

    This happens if the calibration does not cover every TP size that the planner compares.
    """
    experiment = resolved.experiment
    own = {cost.method for cost in experiment.rollout_costs().values()}
    if own == {"analytic"}:
        return False
    problem = planning_problem(experiment, resolved.policies["routing"].config)
    return own != {cost.method for cost in problem.replicas}


def bucket_warnings(resolved: Resolved) -> list[str]:
    """Warn if the router's buckets (length ranges tied to TP sizes) rule out a notably faster plan.

    There is no warning if the planner is disabled or has no trajectory lengths to plan with.
    """
    try:
        if not resolved.experiment.global_resource_planner.enabled or not _has_fixed_buckets(resolved):
            return []
        return bucket_cost(resolved, problem_of(with_mean_skipping(resolved)), workload_sizes(resolved))
    except UserError:
        return []


def bucket_cost(resolved: Resolved, problem: Problem, sizes: TrajectorySizes) -> list[str]:
    """Warn if `problem` has a notably faster plan with TP sizes that the router does not allow."""
    if not _has_fixed_buckets(resolved):
        return []
    mixes = planning_problem(resolved.experiment, None).constraints.mixes
    free = replace(problem, constraints=replace(problem.constraints, mixes=mixes))
    try:
        constrained, best = solve(problem, sizes), solve(free, sizes)
    except UserError:  # No plan fits, which the planner itself reports.
        return []
    ratio = constrained.prediction.step_s / best.prediction.step_s
    if ratio < _NOTABLE_GAIN:
        return []
    router = resolved.policies["routing"].config
    fix = "set cmlfq_buckets_follow_plan: true" if isinstance(router, CmlfqConfig) else "change them"
    return [
        f"the router's buckets rule out {best.plan}, which is predicted to have {ratio - 1:.0%} more "
        f"throughput than the best plan that they allow; {fix}"
    ]


def _has_fixed_buckets(resolved: Resolved) -> bool:
    """Return whether the router rules out combinations of TP sizes that the config otherwise allows."""
    experiment, router = resolved.experiment, resolved.policies["routing"].config
    if not callable(getattr(router, "check_replicas", None)):
        return False
    return planning_problem(experiment, router).constraints != planning_problem(experiment, None).constraints
