"""Warnings about a job's idle GPUs, its speculative decoding and FP8 settings, and plans that the planner may miss.

The planner may miss the best plan if the job uses features that it does not model, or if the router restricts TP
sizes.

The executor rejects or ignores some speculative decoding and FP8 settings. The simulator accepts such settings, so
a search for the fastest config reports these warnings.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from libra.config.schema import DEFAULT_KINDS
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.cost.serving.speculation import KEY, SpeculationConfig
from libra.job.planning import problem_of, workload_sizes
from libra.job.problem import planning_problem
from libra.job.resolved import Resolved
from libra.job.runnable.fast_rollouts import check_draft_model, fp8_keys, why_no_fp8
from libra.job.runnable.rules import refusal_warnings
from libra.job.runnable.vllm import vllm_on_paper
from libra.job.workload import filters_groups, with_mean_skipping
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem
from libra.planner.search import solve
from libra.policies.routing.cmlfq import CmlfqConfig
from libra.workloads.environment import EnvironmentWorkload

_MODELLED_ROUTERS: Final = ("load_balance", "cmlfq", "cmlfq_cost", "oracle")

_NOTABLE_GAIN: Final = 1.03


def unmodelled_warnings(resolved: Resolved) -> list[Finding]:
    """Return a warning if the job uses features that the planner's step time model ignores."""
    features = list(_unmodelled_features(resolved))
    if not features:
        return []
    text = f"the step time model leaves out {', '.join(features)}, so another layout may be faster"
    fix = "check it with `python -m sim search`, which simulates each layout"
    return [Finding.warning("planner_omits", text, fix)]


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


def bucket_warnings(resolved: Resolved) -> list[Finding]:
    """Warn if the router's buckets (length ranges tied to TP sizes) rule out a notably faster plan.

    There is no warning if the planner is disabled or has no trajectory lengths to plan with.
    """
    try:
        if not resolved.experiment.global_resource_planner.enabled or not _has_fixed_buckets(resolved):
            return []
        return bucket_cost(resolved, problem_of(with_mean_skipping(resolved)), workload_sizes(resolved))
    except UserError:
        return []


def bucket_cost(resolved: Resolved, problem: Problem, sizes: TrajectorySizes) -> list[Finding]:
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
    text = (
        f"the router's buckets rule out {best.plan}, which is predicted to have {ratio - 1:.0%} more "
        "throughput than the best plan that they allow"
    )
    return [Finding.warning("fixed_buckets", text, fix)]


def _has_fixed_buckets(resolved: Resolved) -> bool:
    """Return whether the router rules out combinations of TP sizes that the config otherwise allows."""
    experiment, router = resolved.experiment, resolved.policies["routing"].config
    if not callable(getattr(router, "check_replicas", None)):
        return False
    return planning_problem(experiment, router).constraints != planning_problem(experiment, None).constraints


def rollout_warnings(resolved: Resolved) -> list[Finding]:
    """Return the warnings about the experiment's speculative decoding and FP8 settings."""
    speculation = resolved.experiment.heterogeneous_rollout.engine.speculation
    drafts = draft_warnings(resolved) if speculation.enabled else unused_draft(speculation)
    return [*drafts, *fp8_warnings(resolved)]


def fp8_warnings(resolved: Resolved) -> list[Finding]:
    """Return a warning if the executor would reject the experiment's FP8 rollout settings."""
    keys = fp8_keys(resolved.experiment)
    problem = fp8_problem(resolved) if keys else ""
    return refusal_warnings([UserError(f"fp8, but {problem}", key=keys[0])]) if problem else []


def unused_draft(speculation: SpeculationConfig) -> list[Finding]:
    """Return a warning if a trained draft model is configured but speculative decoding is disabled."""
    is_unused = speculation.is_trained and not speculation.enabled
    text = f"{KEY}: {speculation.method} is named, but nothing drafts until enabled is true"
    return [Finding.warning("unused_draft", text, key=KEY)] * is_unused


def draft_warnings(resolved: Resolved) -> list[Finding]:
    """Return a warning if the executor would reject the draft model once speculative decoding is on.

    A missing model folder is accepted, since the job may run on another machine.
    """
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    speculation = replace(rollout.engine.speculation, enabled=True)
    if not (speculation.draft_model or resolved.executor.model_path):
        return []
    try:
        check_draft_model(speculation, experiment.model, rollout.max_model_len, on_paper=True)
    except UserError as error:
        return refusal_warnings([error])
    return []


def fp8_problem(resolved: Resolved) -> str:
    """Return why the executor cannot run this job's rollouts with FP8 weights and how to fix it, or ""."""
    if resolved.experiment.trainer.implementation != "libra" and not resolved.executor.model_path:
        return ""
    return why_no_fp8(resolved.experiment, resolved.executor, vllm_on_paper(resolved), "quantization")


def layout_warnings(resolved: Resolved) -> list[Finding]:
    """Warn if the initial layout leaves GPUs idle or gives the C-MLFQ router only one TP size.

    With a single TP size, that router only balances load, and cannot route by length.
    """
    return [*_idle_gpus(resolved), *_equal_replicas(resolved)]


def _idle_gpus(resolved: Resolved) -> list[Finding]:
    experiment = resolved.experiment
    cluster = experiment.cluster
    rollout_gpus = sum(experiment.heterogeneous_rollout.tp_list())
    train_gpus = 0 if experiment.colocate else experiment.train_gpus
    idle_gpus = cluster.num_gpus - rollout_gpus - train_gpus
    if idle_gpus <= 0:
        return []
    until = " until a plan gives them a role" if _applies_plans(resolved) else ""
    trainer = f" and the trainer {train_gpus}" if train_gpus else ""
    text = f"{idle_gpus} of {cluster.num_gpus} GPUs are idle{until}, since the replicas have {rollout_gpus}{trainer}"
    fix = "give them to heterogeneous_rollout.instances or train_gpus, or make the cluster smaller"
    return [Finding.warning("idle_gpus", text, fix, key="cluster")]


def _equal_replicas(resolved: Resolved) -> list[Finding]:
    experiment = resolved.experiment
    sizes = set(experiment.heterogeneous_rollout.tp_list())
    may_change = _applies_plans(resolved)
    if resolved.policies["routing"].entry.kind != "cmlfq" or len(sizes) > 1 or may_change:
        return []
    key = "heterogeneous_rollout.instances"
    text = f"every replica has TP {min(sizes)}, so cmlfq only balances their load"
    fix = f"it routes by length where {key} has several TP sizes"
    return [Finding.warning("one_tp_size", text, fix, key=key)]


def _applies_plans(resolved: Resolved) -> bool:
    planner = resolved.experiment.global_resource_planner
    return planner.enabled and planner.runtime_dynamic_reconfiguration_enabled
