"""The limits of sandbox prewarming (`start_ahead`), and a check that the admission policy supports it."""

from libra.config.executor.block import EvaluationConfig
from libra.config.reading.tree import Document
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.policies.registry import PolicyEntry
from libra.policies.start_ahead import AheadLimits


def ahead_limits(experiment: ExperimentConfig) -> AheadLimits | None:
    """Return the limits on total and prewarmed task environments, or None if sandbox prewarming is off."""
    config, in_flight = experiment.start_ahead, experiment.max_concurrent_rollouts
    if not config.enabled:
        return None
    batch = experiment.batch_size if experiment.training else in_flight
    if config.max_environments is None:
        live, waiting = in_flight + batch, batch
    else:
        live = waiting = config.max_environments - config.evaluation_environments
    total_steps = experiment.total_steps if experiment.training else None
    return AheadLimits(live, waiting, batch, experiment.n_samples, total_steps)


def evaluation_limit(experiment: ExperimentConfig) -> int | None:
    """Return how many environments an evaluation may have open, or None if sandbox prewarming is off."""
    config = experiment.start_ahead
    return (config.evaluation_environments or experiment.max_concurrent_rollouts) if config.enabled else None


def lacks_evaluation_room(experiment: ExperimentConfig, evaluation: EvaluationConfig) -> bool:
    """Return whether periodic evaluations are on but get no share of the `start_ahead.max_environments` limit."""
    config = experiment.start_ahead
    evaluates = evaluation.is_on and evaluation.interval_steps > 0
    return evaluates and config.max_environments is not None and not config.evaluation_environments


def check_admission(experiment: ExperimentConfig, admission: PolicyEntry, document: Document) -> None:
    """Raise UserError if sandbox prewarming is on but the admission policy may take prompts out of order.

    Prewarming needs to know which trajectories the policy will admit next.
    """
    if experiment.start_ahead.enabled and not getattr(admission.policy, "admits_in_order", False):
        fix = "give its class admits_in_order = True if it does" if admission.is_own else "choose another"
        raise UserError(
            f"true needs an admission policy that takes prompts in order, and {admission.kind} may not; {fix}, "
            "or set this to false",
            place=origin_at(document, "start_ahead.enabled"),
            key="start_ahead.enabled",
        )
