"""Checks a benchmark run's record for broken rules, reordered prompts and features that never took effect."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.asynchrony import groups_ahead
from libra.core.bookkeeping.apply import apply
from libra.core.bookkeeping.reduce import reduce
from libra.core.ids import ActionId
from libra.core.invariants import InvariantViolation
from libra.core.state import ClusterState
from libra.job.policies.requirements import ahead_limits
from libra.job.resolved import Resolved
from libra.policies.train_loop import TrainLoop
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.trajectory_history import GIVEN_FILE
from libra.workloads.shaping.groups import size_range
from sim.benchmarking.suite import STALENESS
from sim.results.data.job_differences import NEVER_ACTED, stored_warnings, unused_settings
from sim.results.explaining.summary import run_warnings

_RESIZING: Final = ["StartReplica", "ResizeTrainer"]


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


def idle_mechanisms(runs: Sequence[Run], resolved: Resolved) -> Iterator[str]:
    """Yield a message for each enabled feature that never took effect in these runs of one GPU layout."""
    yield from unused_settings(runs)
    yield from (line for line in stored_warnings(runs) if NEVER_ACTED in line)
    experiment, training = resolved.experiment, resolved.policies["training"].entry.policy
    if experiment.stream_training and not any(run.train_steps["streamed_s"].any() for run in runs):
        yield f"stream_training {NEVER_ACTED}, because no gradients were computed ahead of a step"
    if experiment.global_resource_planner.enabled and not any(
        run.summary["num_plan_changes"] for run in runs
    ):
        yield f"replanning {NEVER_ACTED}, because no run changed its first plan"
    if not any(run.replicas["num_loads"].any() for run in runs):
        because = f"{NEVER_ACTED}, because no replica loaded weights while it served"
        if getattr(training, "load_weights", TrainLoop.load_weights) is not TrainLoop.load_weights:
            yield f"load_weights {because}"
        if experiment.rollout_weight_reload_strategy != "parallel":
            yield f"rollout_weight_reload_strategy {because}"


def changes_setup(run: Run) -> bool:
    """Return whether a planner or another policy chose the run's rollout replicas or trainer GPUs."""
    has_planner = run.config["global_resource_planner"]["enabled"]
    return has_planner or bool(run.actions["type"].isin(_RESIZING).any())


def files_read(runs: Sequence[Run]) -> list[str]:
    """Return the names of the files that were read during these runs."""
    return sorted({Path(path).name for run in runs for path in run.host.get("files", {})})


def step_length_spread(run: Run) -> float:
    """Return the max/min ratio of the mean output length across training steps."""
    trained = run.trajectories.query("place == 'trained'")
    means = np.asarray(trained.groupby("train_step")["output_tokens"].mean(), float)
    return float(means.max() / means.min())


def reordering(run: Run) -> dict[str, float]:
    """Measure how much a run sorted its prompts by output length, which can inflate throughput.

    The prompt groups are split into batches twice: in the order in which they started, and in the workload's
    order. Both metrics are 1 if the orders match, and sorting raises them.

    Returns:
        order_spread: The max/min ratio of the batches' mean lengths in start order, divided by that in
            workload order.
        order_tail: The sum of the batches' longest trajectories in workload order, divided by that in start
            order. Gathering stragglers in one batch shortens all others.
    """
    trained = run.trajectories.query("place == 'trained'")
    starts: Frame = run.actions.query("type == 'StartTrajectory'").groupby("trajectory_id")["action_id"].max()
    started = trained.assign(start=trained["trajectory_id"].map(starts))
    groups = started.groupby("group_id").agg(
        start=("start", "min"), mean=("output_tokens", "mean"), longest=("output_tokens", "max")
    )
    num_steps = len(run.train_steps)
    own_spread, own_tail = _batch_lengths(groups.sort_values("start"), num_steps)
    given_spread, given_tail = _batch_lengths(groups, num_steps)
    return {"order_spread": own_spread / given_spread, "order_tail": given_tail / own_tail}


def _batch_lengths(groups: Frame, num_steps: int) -> tuple[float, float]:
    batches = groups.groupby(np.arange(len(groups)) * num_steps // len(groups))
    means = batches["mean"].mean()
    return float(means.max() / means.min()), float(batches["longest"].max().sum())


def all_warnings(run: Run) -> list[str]:
    """Return the simulator's warnings about a run, and those that its policies raised."""
    return [*run_warnings(run), *run.host.get("warnings", [])]
