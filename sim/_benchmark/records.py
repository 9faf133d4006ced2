"""Reads from a run's record whether a method kept the scenario's rules, and whether its mechanisms acted."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from libra.config.policies._start_ahead import ahead_limits
from libra.config.resolve import Resolved
from libra.core._bookkeeping.apply import apply
from libra.core._bookkeeping.reduce import reduce
from libra.core.ids import ActionId
from libra.core.invariants import InvariantViolation
from libra.core.state import ClusterState
from libra.policies.train_loop import TrainLoop
from libra.record.evidence import GIVEN_FILE
from libra.record.reader import Run
from libra.workloads._shaping.groups import size_range
from sim._benchmark.suite import STALENESS
from sim.results._explaining.summary import run_warnings
from sim.results._explaining.unused import NEVER_ACTED, stored_warnings, unused_settings

_RESIZING: Final = ["StartReplica", "ResizeTrainer"]


def broken_rules(run: Run, setup: Mapping[str, Any]) -> Iterator[str]:
    """Yield each way in which a run differs from its scenario. setup: the scenario's settings, not the method's."""
    sizes = run.train_steps["num_trajectories"].to_numpy()
    if len(sizes) != setup["total_steps"]:
        yield f"it made {len(sizes)} of the {setup['total_steps']} updates"
    if (sizes != setup["batch_size"]).any():
        yield f"its updates had {size_range(sizes)} samples, not batch_size={setup['batch_size']}"
    if (staleness := run.summary["staleness_max"]) > setup[STALENESS]:
        yield f"its staleness reached {staleness:g}, above the bound of {setup[STALENESS]}"
    if GIVEN_FILE in run.manifest["files"]:
        yield "it was given the trajectories of earlier runs, which no other method knows"


def forged_actions(run: Run, resolved: Resolved) -> Iterator[str]:
    """Yield a line if the recorded actions are illegal in a state that no policy has touched.

    A run checks actions against the view, so a policy that writes to it can get any action through.
    """
    experiment = resolved.experiment
    limits = ahead_limits(experiment)
    state = ClusterState(
        training=True,
        max_head_offpolicyness=experiment.max_head_offpolicyness,
        max_environments=limits.max_live if limits else 0,
    )
    try:
        for step in run.steps():
            reduce(state, step.now_s, step.event)
            for action_id, action in enumerate(step.actions, step.first_action_id):
                apply(state, ActionId(action_id), action)
    except InvariantViolation as error:
        yield f"a policy wrote to its view or to an event, without which the run breaks invariant {error}"


def idle_mechanisms(runs: Sequence[Run], resolved: Resolved) -> Iterator[str]:
    """Yield a line for each mechanism of a method that acted in none of these runs of one setup."""
    yield from unused_settings(runs)
    yield from (line for line in stored_warnings(runs) if NEVER_ACTED in line)
    experiment, training = resolved.experiment, resolved.policies["training"].entry.policy
    if experiment.stream_training and not any(run.train_steps["streamed_s"].any() for run in runs):
        yield f"stream_training {NEVER_ACTED}, because no gradients were computed ahead of a step"
    if not any(run.replicas["num_loads"].any() for run in runs):
        because = f"{NEVER_ACTED}, because no replica loaded weights while it served"
        if getattr(training, "load_weights", TrainLoop.load_weights) is not TrainLoop.load_weights:
            yield f"load_weights {because}"
        if experiment.rollout_weight_reload_strategy != "parallel":
            yield f"rollout_weight_reload_strategy {because}"


def changes_setup(run: Run) -> bool:
    """Whether a planner or another policy chose the replicas or the trainer's GPUs."""
    has_planner = run.config["global_resource_planner"]["enabled"]
    return has_planner or bool(run.actions["type"].isin(_RESIZING).any())


def files_read(runs: Sequence[Run]) -> list[str]:
    """Return the names of the files that were read during these runs."""
    return sorted({Path(path).name for run in runs for path in run.host.get("files", {})})


def step_length_spread(run: Run) -> float:
    """Return the largest mean output length of a step's samples, over the smallest."""
    trained = run.trajectories.query("place == 'trained'")
    means = np.asarray(trained.groupby("train_step")["output_tokens"].mean(), float)
    return float(means.max() / means.min())


def all_warnings(run: Run) -> list[str]:
    """Return the simulator's warnings about a run, and those that its policies raised."""
    return [*run_warnings(run), *run.host.get("warnings", [])]
