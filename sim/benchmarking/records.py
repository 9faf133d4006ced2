"""Inspects a benchmark run's record for features that never took effect and for reordered prompts."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np

from libra.job.resolved import Resolved
from libra.policies.train_loop import TrainLoop
from libra.record.frames import Frame
from libra.record.reader import Run
from sim.results.data.unused import NEVER_ACTED, stored_warnings, unused_settings
from sim.results.explaining.summary import run_warnings

_RESIZING: Final = ["StartReplica", "ResizeTrainer"]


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
