"""Rejects settings that verl cannot run under `sim.host: verl`, so simulated gains are achievable."""

from collections.abc import Iterator

from libra.config.schema import DEFAULT_KINDS
from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.job.policies.verl_host import check_router
from libra.job.resolved import Resolved


def check_host(resolved: Resolved) -> None:
    """Raise UserError if `sim.host` is verl and the config uses a feature that verl lacks."""
    if resolved.private["sim"].host != "verl":
        return
    check_router(resolved.policies["routing"].entry)
    for key, what in _unsupported_settings(resolved):
        raise UserError(
            f"verl cannot {what}",
            place=origin_at(resolved.document, key),
            key=key,
            fix="leave it as recorded, or set sim.host to libra to simulate Libra's executor",
        )


def _unsupported_settings(resolved: Resolved) -> Iterator[tuple[str, str]]:
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    if len(set(rollout.tp_list())) > 1:
        yield "heterogeneous_rollout.instances", "run engines of several TP sizes"
    if rollout.engine.speculation.enabled and rollout.engine.speculation.group_drafts:
        yield "heterogeneous_rollout.engine.speculation.group_drafts", "draft from a group's other samples"
    if experiment.start_ahead.enabled:
        yield "start_ahead.enabled", "start environments before their samples"
    if experiment.global_resource_planner.enabled:
        yield "global_resource_planner.enabled", "change the split of its GPUs by a plan"
    for role in ("admission", "training"):
        if (kind := resolved.policies[role].entry.kind) not in (DEFAULT_KINDS[role], "verl_refill"):
            yield f"policies.{role}.kind", f"run the {role} policy {kind}"
    if not experiment.training:
        return
    if experiment.stream_training:
        yield "stream_training", "train on a part of a batch while the rest is generated"
    if experiment.colocate and experiment.sync_interval > 1:
        yield "sync_interval", "wake colocated engines with older weights"
    if experiment.max_concurrent_rollouts < experiment.batch_size and not _filters_groups(resolved):
        yield "max_concurrent_rollouts", f"hold back a part of a batch of {experiment.batch_size:,}"


def _filters_groups(resolved: Resolved) -> bool:
    """Return whether the verl job generates new prompt groups to replace those that it filters out.

    Such a job never has a whole batch in flight, so its concurrency may be below the batch size.
    """
    # Imported lazily, because it loads the verl config reader.
    from libra.frameworks.hosted_caveats import played_job

    played = played_job(resolved)
    return played is not None and played[0].job().filters
