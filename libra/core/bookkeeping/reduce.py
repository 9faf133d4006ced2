"""Validation of events, and their effects on the controller's state.

`reduce` checks an event against invariants I1 to I4, I6 to I8 and I11 as it updates the state. It makes no
decisions. Its cases are ordered by frequency.

In a fleet (several pipelines that share a GPU pool), the pool owns the GPUs and each pipeline runs its own
training loop. These events may then arrive although no action requested them:

- `ReplicaStopped`: The pool has put the replica to sleep. The event arrives before the replica's turns fail,
  so that none is routed back to it. Policies may not start or stop the replica (I6), its GPUs are not free,
  and the run does not count as stalled.
- `ReplicaReady`: The replica serves again, with an empty cache and the latest published weights (I4).
- `WeightsPublished`, `WeightsLoaded`: These are allowed only if this controller has no trainer. Versions must
  increase, and only published ones may be loaded (I4).
"""

from typing import Final, assert_never

from libra.core import events as ev
from libra.core.actions import (
    CLOSING_EVENTS,
    AccumulateGradients,
    Action,
    DrainReplica,
    FetchPrompts,
    LoadWeights,
    MigrateTrajectory,
    PrepareEnvironment,
    PublishWeights,
    RequeueGroup,
    ResizeTrainer,
    SetTimer,
    SleepReplica,
    SolvePlan,
    StartReplica,
    StartTrainStep,
    StartTrajectory,
    StopReplica,
    WakeReplica,
)
from libra.core.bookkeeping.entities import NO_VERSION, Group, Trajectory
from libra.core.bookkeeping.resources import (
    goes_on,
    replica_drained,
    replica_gone,
    replica_ready,
    replicas_sampled,
    resize_failed,
    start_failed,
    trainer_resized,
)
from libra.core.ids import (
    NO_ACTION,
    ActionId,
    FailureKind,
    NextStep,
    Place,
    ReplicaStatus,
    TrajectoryId,
)
from libra.core.invariants import InvariantViolation
from libra.core.state import ClusterState


def close(state: ClusterState, action_id: ActionId, by: type) -> Action:
    """Remove and return a pending action, checking that the event type `by` can complete it."""
    action = state.pending.pop(action_id, None)
    if action is None or by not in CLOSING_EVENTS[type(action)]:
        raise InvariantViolation(6, f"{by.__name__} closes action {action_id}, which is {action}")
    if type(action) is SetTimer:
        state.num_timers -= 1
    else:
        state.num_started_work -= 1
    state.closed = action
    return action


def leave_if_gone(state: ClusterState, trajectory: Trajectory) -> None:
    """Unassign a trajectory that is between turns from its replica, if the replica is not ready.

    Otherwise, when the replica comes back, the trajectory would still count against its capacity and could
    block its own next turn.
    """
    home = state.replicas.get(trajectory.replica_id)
    if home is not None and home.status is not ReplicaStatus.READY:
        state.change_residence(trajectory, None)


def end_migration(state: ClusterState, action: MigrateTrajectory) -> Trajectory | None:
    """Record that a KV cache migration has completed or failed, and return its trajectory if still tracked."""
    state.replicas[action.target].num_incoming -= 1
    trajectory = state.trajectories.get(action.trajectory_id)
    if trajectory is not None:
        trajectory.migrating = False
    return trajectory


def migrated(state: ClusterState, action: MigrateTrajectory, event: ev.TrajectoryMigrated) -> None:
    """Handle a completed KV migration by assigning the trajectory to the target, unless it has ended."""
    if (event.trajectory_id, event.source, event.target) != (
        action.trajectory_id,
        action.source,
        action.target,
    ):
        raise InvariantViolation(6, f"{event} closes {action}")
    if not event.started_s <= event.finished_s <= state.now:
        raise InvariantViolation(8, f"times of {event} are out of order")
    trajectory = end_migration(state, action)
    if trajectory is not None and trajectory.place in (Place.READY, Place.IN_TOOL):
        state.change_residence(trajectory, state.replicas[event.target])
        if trajectory.place is Place.READY:
            leave_if_gone(state, trajectory)


def replica_stopped(state: ClusterState, event: ev.ReplicaStopped) -> None:
    """Mark a replica as stopped, or as asleep if `SleepReplica` or a shared GPU pool caused the event.

    Actions still pending on a sleeping replica, even a start, fail with later events.
    """
    if event.closes != NO_ACTION:
        asleep = isinstance(close(state, event.closes, ev.ReplicaStopped), SleepReplica)
        replica_gone(state, event.replica_id, ReplicaStatus.ASLEEP if asleep else ReplicaStatus.STOPPED)
        return
    replica = state.replicas.get(event.replica_id)
    if replica is None or replica.status is ReplicaStatus.ASLEEP:
        status = "unknown" if replica is None else replica.status
        raise InvariantViolation(6, f"{event}: no action requested it, and the replica is {status}")
    replica_gone(state, event.replica_id, ReplicaStatus.ASLEEP)


def replica_up(state: ClusterState, event: ev.ReplicaReady) -> None:
    """Mark a replica as ready, whether it was started, was woken, or was up from the beginning.

    A woken replica must have the latest published weights.
    """
    replica = state.replicas.get(event.replica_id)
    if event.closes != NO_ACTION:
        woke = isinstance(close(state, event.closes, ev.ReplicaReady), WakeReplica)
    else:
        woke = replica is not None and replica.status is ReplicaStatus.ASLEEP
    if woke and replica is not None:
        published = state.trainer.published_version
        if event.weight_version < published:
            raise InvariantViolation(4, f"{event}: it woke with old weights, {published} is published")
        replica.wanted = True
    replica_ready(state, event)


def weights_published(state: ClusterState, event: ev.WeightsPublished) -> None:
    """Record a weight version published by this controller's trainer or an external training loop."""
    trainer = state.trainer
    if event.closes != NO_ACTION:
        close(state, event.closes, ev.WeightsPublished)
        trainer.publishing = False
    else:
        _require_no_trainer(state, event)
        if event.version <= trainer.version:
            raise InvariantViolation(4, f"{event} comes after version {trainer.version}")
        trainer.version = event.version
    trainer.published_version = event.version


def weights_loaded(state: ClusterState, event: ev.WeightsLoaded) -> None:
    """Validate and record the weight version that a running replica has loaded."""
    replica = state.replicas[event.replica_id]
    if event.closes != NO_ACTION:
        close(state, event.closes, ev.WeightsLoaded)
        replica.loading = False
    else:
        _require_no_trainer(state, event)
        if event.version > state.trainer.published_version:
            raise InvariantViolation(4, f"{event}: published up to {state.trainer.published_version}")
    if event.version < replica.weight_version:
        raise InvariantViolation(
            4, f"replica {event.replica_id} went from {replica.weight_version} to {event.version}"
        )
    state.set_version(replica, event.version)


def _require_no_trainer(state: ClusterState, event: ev.WeightsPublished | ev.WeightsLoaded) -> None:
    if state.training:
        raise InvariantViolation(6, f"{event}: no action requested it, and the trainer is this controller's")


_READY: Final = Place.READY
_IN_TOOL: Final = Place.IN_TOOL
_END: Final = NextStep.END


def reduce(state: ClusterState, now: float, event: ev.Event) -> None:  # noqa: C901 - one case a type
    """Validate an event handled at time `now`, and apply it to the controller's state."""
    if not now >= state.now:  # Also rejects nan.
        raise InvariantViolation(3, f"event at {now} s after one at {state.now} s")
    state.now = now
    state.closed = None
    match event:
        case ev.TurnFinished():
            _turn_finished(state, now, event)
        case ev.ToolReturned():
            _tool_returned(state, event)
        case ev.TrajectoryArrived():
            _trajectory_arrived(state, event)
        case ev.TrajectoryStarted():
            _trajectory_started(state, event)
        case ev.TrajectoryFinished():
            _trajectory_finished(state, event)
        case ev.PromptsFetched():
            state.end_fetch(close(state, event.closes, ev.PromptsFetched))
            state.source_exhausted = state.source_exhausted or event.exhausted
            if event.data_source:
                state.sources[event.data_source].is_exhausted = True
        case ev.SourceExhausted():
            state.source_exhausted = True
        case ev.TurnFailed():
            _turn_failed(state, event)
        case ev.TrajectoryMigrated():
            action = close(state, event.closes, ev.TrajectoryMigrated)
            assert isinstance(action, MigrateTrajectory)
            migrated(state, action, event)
        case ev.MetricsSampled():
            replicas_sampled(state, event)
        case ev.PeerLoadsSampled():
            state.set_peer_loads(event.replica_ids, event.peer_resident, event.peer_turns)
        case ev.TrainStepFinished():
            _train_step_finished(state, event)
        case ev.GradientsAccumulated():
            close(state, event.closes, ev.GradientsAccumulated)
            state.trainer.accumulating = False
        case ev.WeightsPublished():
            weights_published(state, event)
        case ev.WeightsLoaded():
            weights_loaded(state, event)
        case ev.ReplicaReady():
            replica_up(state, event)
        case ev.ReplicaDrained():
            close(state, event.closes, ev.ReplicaDrained)
            replica_drained(state, event.replica_id)
        case ev.ReplicaStopped():
            replica_stopped(state, event)
        case ev.ReplicaLost():
            replica_gone(state, event.replica_id, ReplicaStatus.LOST)
        case ev.TrainerResized():
            action = close(state, event.closes, ev.TrainerResized)
            assert isinstance(action, ResizeTrainer)
            trainer_resized(state, action, event)
        case ev.PlanReady() | ev.TimerFired() | ev.EnvironmentPrepared():
            close(state, event.closes, type(event))
        case ev.ActionFailed():
            _action_failed(state, event)
        case ev.RunStarted():
            state.begin(event)
        case ev.RunEnding():
            state.end_reason = event.end_reason
        case ev.TrajectoryScored():
            _trajectory_scored(state, event)
        case ev.TrajectoriesDropped():
            pass  # The drops took effect when they were requested.
        case ev.TurnPlaced():
            pass  # The router's `SubmitTurn` follows.
        case _:
            assert_never(event)


def _live_trajectory(state: ClusterState, trajectory_id: TrajectoryId) -> Trajectory:
    trajectory = state.trajectories.get(trajectory_id)
    if trajectory is None:
        raise InvariantViolation(6, f"event about trajectory {trajectory_id}, which is not live")
    return trajectory


def _trajectory_arrived(state: ClusterState, event: ev.TrajectoryArrived) -> None:
    group = state.groups.get(event.group_id)
    if group is None:
        group = state.groups[event.group_id] = Group(
            event.group_id, event.prompt_id, event.group_size, event.columns, event.data_source
        )
        state.group_tally.touch(group)
        if event.data_source in state.sources:
            state.sources[event.data_source].num_groups += 1
    trajectory = Trajectory(
        event.trajectory_id, group, event.prompt_id, event.sample_index, event.prompt_tokens
    )
    if event.trajectory_id in state.trajectories or len(group.live) >= group.size:
        raise InvariantViolation(1, f"trajectory {event.trajectory_id} arrives twice or to a full group")
    state.num_arrived += 1
    state.counts[Place.BACKLOG] += 1
    state.trajectories[event.trajectory_id] = trajectory
    state.backlog[event.trajectory_id] = trajectory
    group.live[event.trajectory_id] = trajectory


def _trajectory_started(state: ClusterState, event: ev.TrajectoryStarted) -> None:
    action = close(state, event.closes, ev.TrajectoryStarted)
    assert isinstance(action, StartTrajectory)
    if event.trajectory_id != action.trajectory_id:
        raise InvariantViolation(6, f"{event} closes {action}")
    trajectory = state.trajectories.get(event.trajectory_id)
    if trajectory is not None:  # A start still completes if its trajectory was dropped meanwhile.
        if event.prompt_tokens:
            trajectory.prompt_tokens = event.prompt_tokens
        state.move(trajectory, _READY)
        trajectory.start_latency_s = state.now - trajectory.start_asked_s


def _turn_finished(state: ClusterState, now: float, event: ev.TurnFinished) -> None:
    close(state, event.closes, ev.TurnFinished)
    if not event.submitted_s <= event.started_s <= event.first_token_s <= event.finished_s <= now:
        raise InvariantViolation(8, f"times of {event} are out of order")
    if event.version_first > event.version_last:
        raise InvariantViolation(4, f"weight versions of {event} fall")
    if state.abandoned and _end_abandoned(state, event.closes):
        return
    trajectory = _live_trajectory(state, event.trajectory_id)
    trajectory.submit_id = NO_ACTION
    trajectory.num_failures = 0
    trajectory.output_tokens += event.output_tokens
    trajectory.prompt_tokens = event.prompt_tokens + event.output_tokens
    if trajectory.settle_version(event.version_first if event.output_tokens else NO_VERSION):
        state.group_tally.touch(trajectory.group)
    state.add_turns(state.replicas[event.replica_id], -1)
    state.move(trajectory, _IN_TOOL)
    state.num_started_work += 1  # The environment is now busy, whatever the next step is.
    if event.next_step is not _END:
        trajectory.turn = event.turn + 1
    else:
        state.scoring.add(event.trajectory_id)


def _turn_failed(state: ClusterState, event: ev.TurnFailed) -> None:
    close(state, event.closes, ev.TurnFailed)
    if event.version_first > event.version_last:
        raise InvariantViolation(4, f"weight versions of {event} fall")
    if _end_abandoned(state, event.closes):
        return
    trajectory = _live_trajectory(state, event.trajectory_id)
    trajectory.submit_id = NO_ACTION
    if event.kind is not FailureKind.ABORTED:
        trajectory.num_failures += 1
    trajectory.output_tokens += event.output_tokens
    trajectory.prompt_tokens = event.prompt_tokens + event.output_tokens
    if trajectory.settle_version(event.version_first if event.output_tokens else NO_VERSION):
        state.group_tally.touch(trajectory.group)
    state.add_turns(state.replicas[event.replica_id], -1)
    leave_if_gone(state, trajectory)
    state.move(trajectory, _READY)


def _end_abandoned(state: ClusterState, submit_id: ActionId) -> bool:
    """Return whether the turn's trajectory was dropped, and if so decrement its replica's turn count.

    A turn whose trajectory was dropped during generation changes no other state.
    """
    replica_id = state.abandoned.pop(submit_id, None)
    if replica_id is not None:
        state.add_turns(state.replicas[replica_id], -1)
    return replica_id is not None


def _tool_returned(state: ClusterState, event: ev.ToolReturned) -> None:
    trajectory = _live_trajectory(state, event.trajectory_id)
    trajectory.prompt_tokens = event.prompt_tokens
    state.num_started_work -= 1
    leave_if_gone(state, trajectory)
    state.move(trajectory, _READY)


def _trajectory_finished(state: ClusterState, event: ev.TrajectoryFinished) -> None:
    trajectory = _live_trajectory(state, event.trajectory_id)
    state.num_started_work -= 1
    state.scoring.discard(event.trajectory_id)
    state.move(trajectory, Place.FINISHED)
    state.change_residence(trajectory, None)
    group = trajectory.group
    group.num_finished += 1
    state.group_tally.touch(group)
    state.add_active(group, -1)
    trajectory.prompt_tokens += event.forked_tokens  # From here on, this is the training length.
    group.num_tokens += trajectory.prompt_tokens
    if event.awaits_reward:
        trajectory.awaits_reward = True
        state.num_started_work += 1
        group.num_unscored += 1
    elif state.training:
        state.settle_group(group)
    else:
        _retire_without_trainer(state, trajectory)


def _trajectory_scored(state: ClusterState, event: ev.TrajectoryScored) -> None:
    trajectory = _live_trajectory(state, event.trajectory_id)
    if not trajectory.awaits_reward:
        raise InvariantViolation(6, f"trajectory {event.trajectory_id} is scored, but awaits no reward")
    trajectory.awaits_reward = False
    state.num_started_work -= 1
    trajectory.group.num_unscored -= 1
    if state.training:
        state.settle_group(trajectory.group)
    else:
        _retire_without_trainer(state, trajectory)


def _retire_without_trainer(state: ClusterState, trajectory: Trajectory) -> None:
    group = trajectory.group
    state.leave(trajectory, Place.TRAINED)
    group.update_version()
    state.group_tally.touch(group)
    if group.is_complete:
        state.close_group(group)


def _train_step_finished(state: ClusterState, event: ev.TrainStepFinished) -> None:
    action = close(state, event.closes, ev.TrainStepFinished)
    trainer = state.trainer
    trainer.stepping = False
    if event.version != trainer.version + 1:
        raise InvariantViolation(4, f"trainer went from version {trainer.version} to {event.version}")
    trainer.version = event.version
    assert isinstance(action, StartTrainStep)
    for group_id in action.group_ids:
        group = state.groups[group_id]
        for trajectory in list(group.live.values()):
            state.leave(trajectory, Place.TRAINED)
        state.close_group(group)


def _action_failed(state: ClusterState, event: ev.ActionFailed) -> None:
    action = close(state, event.closes, ev.ActionFailed)
    match action:
        case FetchPrompts() | RequeueGroup():
            state.end_fetch(action)
        case StartTrainStep():
            state.trainer.stepping = False
            for group_id in action.group_ids:
                group = state.groups[group_id]
                for trajectory in group.live.values():
                    state.move(trajectory, Place.FINISHED)
                state.complete_groups[group.group_id] = group
                state.group_tally.touch(group)
        case AccumulateGradients():
            state.trainer.accumulating = False
            state.release_accumulated()
        case PublishWeights():
            state.trainer.publishing = False
        case LoadWeights():
            state.replicas[action.replica_id].loading = False
        case StartReplica() | WakeReplica():
            start_failed(state, action.replica_id)
        case DrainReplica():
            goes_on(state, action.replica_id, ReplicaStatus.DRAINING)
        case StopReplica() | SleepReplica():
            goes_on(state, action.replica_id, ReplicaStatus.STOPPING)
        case ResizeTrainer():
            resize_failed(state, action)
        case MigrateTrajectory():
            end_migration(state, action)  # The trajectory stays on its current replica.
        case StartTrajectory() | PrepareEnvironment() | SolvePlan() | SetTimer():
            pass  # The admission policy decides what happens to the trajectory.
        case _:
            raise InvariantViolation(6, f"{type(action).__name__} cannot end by ActionFailed")
