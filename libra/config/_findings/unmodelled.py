"""Names the features of a job that the planner's step time model leaves out."""

from collections.abc import Iterator
from typing import Final

from libra.config._workload_facts import filters_groups
from libra.config.problem import planning_problem
from libra.config.resolve import Resolved
from libra.config.schema import DEFAULT_KINDS
from libra.workloads.environment import EnvironmentWorkload

_MODELLED_ROUTERS: Final = ("load_balance", "cmlfq", "cmlfq_cost", "oracle")


def unmodelled_warnings(resolved: Resolved) -> list[str]:
    """Return one warning for a job that the model describes only in part, or none."""
    features = list(_features(resolved))
    if not features:
        return []
    return [
        f"the step time model leaves out {', '.join(features)}, so another layout may be faster; "
        "check it with `python -m sim search`, which simulates each layout"
    ]


def _features(resolved: Resolved) -> Iterator[str]:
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
    if filters_groups(experiment) and (
        has_no_rewards or not experiment.global_resource_planner.counts_all_work
    ):
        yield "the groups that dynamic sampling will discard"


def _has_finer_costs(resolved: Resolved) -> bool:
    """Whether the job's own replicas are priced by another source than all the sizes that the planner compares."""
    experiment = resolved.experiment
    own = {cost.method for cost in experiment.rollout_costs().values()}
    if own == {"analytic"}:
        return False
    problem = planning_problem(experiment, resolved.policies["routing"].config)
    return own != {cost.method for cost in problem.replicas}
