"""Checks a run's record for violations of the benchmark's rules, and finds when each first occurred."""

from collections.abc import Iterator, Mapping
from typing import Any

from libra.config.schema import ExperimentConfig
from libra.core.asynchrony import groups_ahead
from libra.core.bookkeeping.apply import apply
from libra.core.bookkeeping.reduce import reduce
from libra.core.ids import ActionId
from libra.core.invariants import InvariantViolation
from libra.core.state import ClusterState
from libra.job.policies.start_ahead import ahead_limits
from libra.job.resolved import Resolved
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.trajectory_history import GIVEN_FILE
from libra.workloads.shaping.groups import size_range
from sim.benchmarking.suite import STALENESS


def broken_rules(run: Run, setup: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each benchmark rule that a run broke, such as the batch size or staleness bound.

    Args:
        setup: The scenario's settings, without the method's overrides.
    """
    steps = run.train_steps
    sizes = steps["num_trajectories"].to_numpy()
    if len(sizes) != setup["total_steps"]:
        yield f"it made {len(sizes)} of the {setup['total_steps']} updates"
    if len(wrong := steps[sizes != setup["batch_size"]]):
        yield f"its updates had {size_range(sizes)} samples, not batch_size={setup['batch_size']}, {_first(wrong)}"
    if len(stale := steps[steps["staleness_max"] > setup[STALENESS]]):
        most = stale["staleness_max"].max()
        yield f"its staleness reached {most:g}, above the bound of {setup[STALENESS]}, {_first(stale)}"
    if len(unpublished := _unpublished(run)):
        interval = run.config["sync_interval"]
        yield f"it skipped a weight sync that sync_interval={interval} asks for, {_first(unpublished)}"
    if GIVEN_FILE in run.manifest["files"]:
        yield "it was given the trajectories of earlier runs, which no other method knows"


def broken_by_actions(run: Run, resolved: Resolved) -> Iterator[str]:
    """Replay a run's events and actions on a fresh cluster state, and yield any rule violations.

    The checks during the run are not enough. A policy can bypass them by mutating the state that it is shown,
    and a custom admission policy can ignore the limit on trajectories in flight.
    """
    experiment = resolved.experiment
    limits, most = ahead_limits(experiment), experiment.max_concurrent_rollouts
    state = ClusterState(
        training=True,
        max_head_offpolicyness=experiment.max_head_offpolicyness,
        max_environments=limits.max_live if limits else 0,
    )
    has_exceeded = is_too_far = False
    for step in run.steps():
        try:
            reduce(state, step.now_s, step.event)
            for action_id, action in enumerate(step.actions, step.first_action_id):
                apply(state, ActionId(action_id), action)
        except InvariantViolation as error:
            yield (
                f"a policy wrote to its view or to an event, without which the run breaks invariant {error}, "
                f"{_at(step.now_s)}"
            )
            return
        if state.num_active > most and not has_exceeded:
            has_exceeded = True
            yield (
                f"it had {state.num_active} trajectories in flight, above max_concurrent_rollouts={most}, "
                f"{_at(step.now_s)}"
            )
        if not is_too_far and _exceeds_batches_ahead(state, experiment):
            is_too_far = True
            yield f"it started more than max_batches_ahead={experiment.batches_ahead:g} allows, {_at(step.now_s)}"


def _exceeds_batches_ahead(state: ClusterState, experiment: ExperimentConfig) -> bool:
    """Return whether more prompt groups have been started than `max_batches_ahead` allows.

    A custom admission policy could ignore this limit. The allowance is based on the latest published weights,
    because one replica may load them before the others.
    """
    if experiment.max_batches_ahead is None:
        return False
    per_step = experiment.batch_size // experiment.n_samples
    due = (state.trainer.published_version - state.first_version + 1) * per_step
    held = state.num_groups_started - state.num_groups_discarded
    return held > due + groups_ahead(experiment.max_batches_ahead, per_step)


def _unpublished(run: Run) -> Frame:
    """Return the training steps that skipped a scheduled weight sync.

    The last step is exempt, because nothing waits for its weights.
    """
    if run.config["cost"]["sync"]["mode"] == "none":
        return run.train_steps.iloc[:0]
    steps = run.train_steps.iloc[:-1]
    is_due = steps["version"] % run.config["sync_interval"] == 0
    return steps[is_due & steps["publish_started_s"].isna()]


def _first(steps: Frame) -> str:
    return f"first in step {steps['version'].iloc[0]:g}, at {steps['started_s'].iloc[0]:,.1f} s"


def _at(now_s: float) -> str:
    return f"first at {now_s:,.1f} s"
