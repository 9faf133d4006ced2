"""Warnings about default concurrency limits that throttle rollout, in simulated and real runs."""

from math import ceil
from typing import Final

from libra.config.resolved import Resolved
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import value_at
from libra.core._asynchrony import AGE, AHEAD, groups_ahead
from libra.policies.routing.load_balance import LoadBalanceConfig

_CAP: Final = "max_concurrent_rollouts"
_QUEUE: Final = "heterogeneous_rollout.scheduling.max_queue_length"


def staleness_window(experiment: ExperimentConfig) -> int:
    """Return the maximum trajectories in flight, given how far rollout may run ahead of training."""
    return ceil(min(experiment.batches_ahead + 1, experiment.total_steps) * experiment.batch_size)


def _work_ahead_warnings(resolved: Resolved) -> list[str]:
    """Warn if rollout will not run ahead of training by the configured `max_batches_ahead`.

    Either the admission policy lacks that setting, or the value rounds down to zero groups.
    """
    experiment, admission = resolved.experiment, resolved.policies["admission"]
    if not (ahead := experiment.max_batches_ahead) or not experiment.training:
        return []
    num_groups = experiment.batch_size // experiment.n_samples
    if not hasattr(admission.config, AHEAD) and getattr(admission.config, AGE, None) != ahead:
        effect = f"rounds it up to {ceil(ahead)}" if hasattr(admission.config, AGE) else "does not know it"
        return [
            f"{AHEAD} is {ahead:g}, but the admission policy {admission.entry.kind} {effect}; give its config the "
            f"field `{AHEAD}: float | None = None`"
        ]
    if not groups_ahead(ahead, num_groups):
        return [
            f"{ahead:g} batches are less than one of the {num_groups} groups of a batch, so nothing starts ahead; "
            f"set {AHEAD} to {ceil(1000 / num_groups) / 1000:g} or more"
        ]
    return []


def concurrency_warnings(resolved: Resolved, wanted: int) -> list[str]:
    """Return warnings about default limits that would keep fewer than `wanted` trajectories in flight.

    Args:
        wanted: The number that could be in flight without those limits.
    """
    cap, lines = resolved.experiment.max_concurrent_rollouts, _work_ahead_warnings(resolved)
    if cap < wanted and value_at(resolved.document, _CAP) is None:
        lines.append(
            f"{_CAP} is at its default of {cap}, and holds back trajectories: {wanted:,} could be in flight; "
            f"set {_CAP}={wanted}, or the limit that you mean"
        )
    replicas = len(resolved.experiment.heterogeneous_rollout.tp_list())
    return lines + queue_warnings(resolved, min(cap, wanted), replicas)


def queue_warnings(resolved: Resolved, in_flight: int, num_replicas: int) -> list[str]:
    """Warn if the load balancer's default per-replica limit would hold back some trajectories.

    Args:
        in_flight: The number of trajectories that should run at once.
    """
    router = resolved.policies["routing"].config
    if not isinstance(router, LoadBalanceConfig) or value_at(resolved.document, _QUEUE) is not None:
        return []
    if not router.sticky or (most := router.max_queue_length * num_replicas) >= in_flight:
        return []
    return [
        f"{_QUEUE} is at its default of {router.max_queue_length} a replica, so only {most:,} of {in_flight:,} "
        f"trajectories are served at once; set it to {in_flight}, or the limit that you mean"
    ]
