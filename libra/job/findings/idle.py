"""Warnings about unassigned GPUs, and about C-MLFQ routing among replicas of a single size."""

from libra.job.resolved import Resolved


def layout_warnings(resolved: Resolved) -> list[str]:
    """Warn if the initial layout leaves GPUs idle or gives the C-MLFQ router only one TP size.

    With a single TP size, that router only balances load, and cannot route by length.
    """
    return [*_idle_gpus(resolved), *_equal_replicas(resolved)]


def _idle_gpus(resolved: Resolved) -> list[str]:
    experiment = resolved.experiment
    cluster = experiment.cluster
    rollout_gpus = sum(experiment.heterogeneous_rollout.tp_list())
    train_gpus = 0 if experiment.colocate else experiment.train_gpus
    idle_gpus = cluster.num_gpus - rollout_gpus - train_gpus
    if idle_gpus <= 0:
        return []
    until = " until a plan gives them a role" if _applies_plans(resolved) else ""
    trainer = f" and the trainer {train_gpus}" if train_gpus else ""
    return [
        f"{idle_gpus} of {cluster.num_gpus} GPUs are idle{until}, since the replicas have {rollout_gpus}{trainer}; "
        "give them to heterogeneous_rollout.instances or train_gpus, or make the cluster smaller"
    ]


def _equal_replicas(resolved: Resolved) -> list[str]:
    experiment = resolved.experiment
    sizes = set(experiment.heterogeneous_rollout.tp_list())
    may_change = _applies_plans(resolved)
    if resolved.policies["routing"].entry.kind != "cmlfq" or len(sizes) > 1 or may_change:
        return []
    return [
        f"every replica has TP {min(sizes)}, so cmlfq only balances their load; it routes by length where "
        "heterogeneous_rollout.instances has several TP sizes"
    ]


def _applies_plans(resolved: Resolved) -> bool:
    planner = resolved.experiment.global_resource_planner
    return planner.enabled and planner.runtime_dynamic_reconfiguration_enabled
