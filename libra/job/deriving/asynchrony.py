"""The defaults and checks of the staleness bound and of the number of trajectories in flight."""

from math import ceil
from typing import Any, Final

from libra.config.reading.tree import Document
from libra.config.schema import DEFAULT_KINDS, ExperimentConfig
from libra.config.unchecked import origin_at
from libra.core.asynchrony import AGE, AHEAD, NO_LIMIT_IN_FLIGHT, groups_ahead
from libra.core.errors import UserError
from libra.job.choices import CHOSEN
from libra.job.spec import Spec
from libra.policies.registry import PolicyEntry

IN_FLIGHT: Final = "max_concurrent_rollouts"
_WITHIN_WINDOW: Final = (DEFAULT_KINDS["admission"], "kv_aware", "verl_refill", "tail_batching")
"""The admission policies that never start more groups than the coming train steps need."""


def _staleness_bound(spec: Spec) -> int:
    """Return the configured staleness bound or, if it is unset, the lowest that the job's other keys permit."""
    experiment = spec.experiment
    if experiment.max_head_offpolicyness is not None:
        return experiment.max_head_offpolicyness
    admission = experiment.policies.admission or {}
    carries_groups = admission.get("kind") == "over_provision" and admission.get("surplus") != "drop"
    return max(ceil(experiment.max_batches_ahead or 0), spec.size("sync_interval") - 1, int(carries_groups))


def batches_ahead(spec: Spec) -> float:
    """Return how many batches rollout may run ahead of training."""
    given = spec.experiment.max_batches_ahead
    return _staleness_bound(spec) if given is None else given


def derive_limits(spec: Spec) -> None:
    """Set an unset staleness bound, and default `max_concurrent_rollouts` to what that bound allows."""
    experiment = spec.experiment
    if experiment.max_head_offpolicyness is None:
        spec.assign(AGE, _staleness_bound(spec), CHOSEN)
    if experiment.max_concurrent_rollouts is None:
        spec.assign(IN_FLIGHT, _window(spec) if spec.train_gpus != 0 else NO_LIMIT_IN_FLIGHT, CHOSEN)


def _window(spec: Spec) -> int:
    """Return the most trajectories that the staleness bound lets a training job have in flight."""
    admission = spec.experiment.policies.admission or {}
    batches = batches_ahead(spec) + 1
    if admission.get("kind", DEFAULT_KINDS["admission"]) not in _WITHIN_WINDOW:
        # Other policies may start spare groups, and keep those that finish first.
        factor = admission.get("over_provision_factor")
        batches *= max(2, factor) if isinstance(factor, int | float) else 2
    return ceil(batches * spec.size("batch_size"))


def check_work_ahead(experiment: ExperimentConfig, training: Any, document: Document) -> None:
    """Raise UserError if rollouts may run further ahead of training than the staleness bound allows.

    This applies only if the trainer waits for stale groups instead of dropping them (`on_stale: wait`).

    Args:
        training: The training policy's config.
    """
    ahead, age = experiment.batches_ahead, experiment.max_head_offpolicyness
    if experiment.training and ahead > age and getattr(training, "on_stale", None) == "wait":
        raise UserError(
            f"{ahead:g} is more than {AGE} ({age}) lets a waiting trainer take in time; lower it, raise {AGE} to "
            f"{ceil(ahead)} or none, or set policies.training.on_stale to drop",
            place=origin_at(document, AHEAD),
            key=AHEAD,
        )


def check_starts_ahead(
    experiment: ExperimentConfig, admission: PolicyEntry, config: Any, document: Document
) -> None:
    """Raise UserError if the admission policy cannot honor `max_batches_ahead`, or that is under one group.

    Args:
        config: The admission policy's config.
    """
    if not (ahead := experiment.max_batches_ahead) or not experiment.training:
        return
    num_groups = experiment.batch_size // experiment.n_samples
    if not hasattr(config, AHEAD) and getattr(config, AGE, None) != ahead:
        effect = f"would round it up to {ceil(ahead)}" if hasattr(config, AGE) else "does not know it"
        problem = (
            f"{ahead:g}, but the admission policy {admission.kind} {effect}; give its config the field "
            f"`{AHEAD}: float | None = None`"
        )
    elif not groups_ahead(ahead, num_groups):
        problem = (
            f"{ahead:g} is less than one of the {num_groups} groups of a batch, so nothing would start ahead; "
            f"set it to 0, or to {ceil(1000 / num_groups) / 1000:g} or more"
        )
    else:
        return
    raise UserError(problem, place=origin_at(document, AHEAD), key=AHEAD)


def staleness_window(experiment: ExperimentConfig) -> int:
    """Return the maximum trajectories in flight, given how far rollout may run ahead of training."""
    return ceil(min(experiment.batches_ahead + 1, experiment.total_steps) * experiment.batch_size)
