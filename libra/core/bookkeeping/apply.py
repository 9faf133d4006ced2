"""Validation of scheduling policies' actions, and their effects on the controller's state.

`apply` rejects an action that breaks an invariant. It records a valid one immediately, so that later policies
handling the same event already see it.
"""

from typing import Final, assert_never

from libra.core import actions as act
from libra.core.bookkeeping.entities import Group, Trajectory
from libra.core.bookkeeping.resources import (
    drain_replica,
    known_replica,
    require_vacant_gpus,
    resize_trainer,
    sleep_replica,
    start_replica,
    stop_replica,
    wake_replica,
)
from libra.core.ids import ActionId, DropReason, GroupId, Place, ReplicaStatus, TrajectoryId
from libra.core.invariants import InvariantViolation, require
from libra.core.state import ClusterState

_CACHE_AVAILABLE: Final = (ReplicaStatus.READY, ReplicaStatus.DRAINING, ReplicaStatus.DRAINED)
"""The replica statuses in which the prefix cache is still available."""
_SERVING: Final = ReplicaStatus.READY
_GENERATING: Final = Place.GENERATING


def apply(state: ClusterState, action_id: ActionId, action: act.Action) -> None:  # noqa: C901 - one case a type
    """Validate an action and record its effect in the controller's state.

    The cases are ordered by frequency.
    """
    match action:
        case act.SubmitTurn():
            _submit_turn(state, action_id, action)
        case act.StartTrajectory():
            _start_trajectory(state, action)
        case act.FetchPrompts():
            require(not state.is_fetch_pending and action.num_trajectories > 0, action)
            require(not action.data_source or action.data_source in state.sources, action)
            state.fetching = state.is_fetch_pending = True
        case act.AbortTurn():
            trajectory = _live_trajectory(state, action.trajectory_id, action)
            require(trajectory.submit_id == action.submit_id and trajectory.place is Place.GENERATING, action)
            return
        case act.MigrateTrajectory():
            _migrate_trajectory(state, action)
        case act.DropTrajectory():
            _drop_trajectory(state, action)
            return
        case act.EvictTrajectory():
            _evict_trajectory(state, action)
            return
        case act.StartTrainStep():
            _start_train_step(state, action)
        case act.AccumulateGradients():
            _accumulate_gradients(state, action)
        case act.PublishWeights():
            _publish_weights(state, action)
        case act.LoadWeights():
            _load_weights(state, action)
        case act.StartReplica():
            start_replica(state, action)
        case act.DrainReplica():
            drain_replica(state, action)
        case act.StopReplica():
            stop_replica(state, action)
        case act.SleepReplica():
            sleep_replica(state, action)
        case act.WakeReplica():
            wake_replica(state, action)
        case act.ResizeTrainer():
            resize_trainer(state, action)
        case act.SolvePlan():
            require(_has_equal_length_columns(action), action)
        case act.DeclinePlan():
            require(isinstance(state.closed, act.SolvePlan), action)
            return
        case act.StopRun():
            require(bool(action.reason), action)
            state.failure = state.failure or action.reason
            return
        case act.SetTimer():
            if action.at_s < state.now:
                raise InvariantViolation(3, f"{action}: it is {state.now} s already")
            state.pending[action_id] = action
            state.num_timers += 1
            return
        case act.PrepareEnvironment():
            _prepare_environment(state, action)
        case act.SkipGroup():
            return
        case act.RequeueGroup():
            state.num_requeuing += 1
            state.fetching = True
        case _:
            assert_never(action)
    state.pending[action_id] = action
    state.num_started_work += 1


def implied_by(state: ClusterState, action: act.Action) -> list[act.Action]:
    """Return the actions that must run before an action that drops, skips or requeues trajectories.

    These abort the affected turns in flight and, for a group, drop each trajectory. They are recorded and
    dispatched like any other action.
    """
    if isinstance(action, act.DropTrajectory):
        if action.drop_reason in (DropReason.REQUEUED, DropReason.SKIPPED):
            raise InvariantViolation(6, f"{action} has a reason that only RequeueGroup and SkipGroup give")
        return _abort_if_generating(_live_trajectory(state, action.trajectory_id, action), action.reason)
    assert isinstance(action, (act.SkipGroup, act.RequeueGroup))
    group = state.groups.get(action.group_id)
    if group is None:
        raise InvariantViolation(6, f"{action} names a group that is not live")
    num_left = 0 if state.training else group.num_finished - group.num_unscored
    if len(group.live) + group.num_dropped + num_left < group.size:
        raise InvariantViolation(6, f"{action} comes before all of the group has arrived")
    is_skip = isinstance(action, act.SkipGroup)
    require(not (is_skip and group.num_started), action)
    reason = DropReason.SKIPPED if is_skip else DropReason.REQUEUED
    implied: list[act.Action] = []
    for member in group.live.values():
        implied += _abort_if_generating(member, action.reason)
        implied.append(act.DropTrajectory(member.trajectory_id, reason, action.reason))
    return implied


def _abort_if_generating(trajectory: Trajectory, reason: str) -> list[act.Action]:
    if trajectory.place is not _GENERATING:
        return []
    return [act.AbortTurn(trajectory.trajectory_id, trajectory.submit_id, reason)]


def _has_equal_length_columns(action: act.SolvePlan) -> bool:
    columns = (
        action.recent_prompt_tokens,
        action.recent_context_tokens,
        action.recent_output_tokens,
        action.recent_num_turns,
        action.recent_waits_s,
    )
    return len({len(column) for column in columns}) == 1


def _live_trajectory(state: ClusterState, trajectory_id: TrajectoryId, action: act.Action) -> Trajectory:
    trajectory = state.trajectories.get(trajectory_id)
    if trajectory is None:
        raise InvariantViolation(6, f"{action} names a trajectory that is not live")
    return trajectory


def _submit_turn(state: ClusterState, action_id: ActionId, action: act.SubmitTurn) -> None:
    trajectory = _live_trajectory(state, action.trajectory_id, action)
    replica = known_replica(state, action.replica_id, action)
    if replica.status is not _SERVING:
        raise InvariantViolation(7, f"{action} goes to a replica that is {replica.status}")
    if action.turn != trajectory.turn or action.prompt_tokens != trajectory.prompt_tokens:
        raise InvariantViolation(7, f"{action} is not the trajectory's next turn")
    if trajectory.migrating:
        raise InvariantViolation(7, f"{action} comes while the trajectory's KV is being copied")
    if action.max_tokens < 0:
        raise InvariantViolation(7, f"{action} has a negative max_tokens")
    state.move(trajectory, _GENERATING)
    trajectory.submit_id = action_id
    if trajectory.replica_id != action.replica_id:
        state.change_residence(trajectory, replica)
    version = replica.weight_version
    if version < trajectory.version_min or trajectory.version_min < 0:
        trajectory.version_min = version
        group = trajectory.group
        if version < group.version_min or group.version_min < 0:
            group.version_min = version
            state.group_tally.touch(group)
    state.add_turns(replica, 1)


def _migrate_trajectory(state: ClusterState, action: act.MigrateTrajectory) -> None:
    trajectory = _live_trajectory(state, action.trajectory_id, action)
    source = known_replica(state, action.source, action)
    target = known_replica(state, action.target, action)
    if trajectory.place not in (Place.READY, Place.IN_TOOL) or trajectory.migrating:
        raise InvariantViolation(7, f"{action} comes while the trajectory is {trajectory.place} or migrating")
    if target.status is not ReplicaStatus.READY or source.status not in _CACHE_AVAILABLE or source is target:
        raise InvariantViolation(7, f"{action} goes from a replica {source.status} to one {target.status}")
    trajectory.migrating = True
    target.num_incoming += 1


def _start_trajectory(state: ClusterState, action: act.StartTrajectory) -> None:
    trajectory = _live_trajectory(state, action.trajectory_id, action)
    state.move(trajectory, Place.STARTING)
    trajectory.start_asked_s = state.now
    del state.backlog[trajectory.trajectory_id]
    group = trajectory.group
    if group.num_started == 0:
        state.num_groups_started += 1
        state.group_tally.touch(group)
    group.num_started += 1
    state.add_active(group, 1)
    if state.max_environments:
        state.prepared.discard(action.trajectory_id)
        _require_environment_limit(state, action)


def _prepare_environment(state: ClusterState, action: act.PrepareEnvironment) -> None:
    require(action.trajectory_id in state.backlog and action.trajectory_id not in state.prepared, action)
    state.prepared.add(action.trajectory_id)
    _require_environment_limit(state, action)


def _require_environment_limit(state: ClusterState, action: act.Action) -> None:
    if state.num_active + len(state.prepared) > state.max_environments:
        raise InvariantViolation(
            12, f"{action} exceeds the {state.max_environments} environments that start_ahead allows"
        )


def _drop_trajectory(state: ClusterState, action: act.DropTrajectory) -> None:
    trajectory = _live_trajectory(state, action.trajectory_id, action)
    group = trajectory.group
    place = trajectory.place
    if place is Place.IN_TOOL:
        state.num_started_work -= 1  # Its environment is torn down.
        state.scoring.discard(action.trajectory_id)
    if place is _GENERATING:
        state.abandoned[trajectory.submit_id] = trajectory.replica_id
    if trajectory.awaits_reward:
        state.num_started_work -= 1
        group.num_unscored -= 1
    if place is Place.BACKLOG:
        del state.backlog[trajectory.trajectory_id]
        state.prepared.discard(trajectory.trajectory_id)
    state.leave(trajectory, Place.SKIPPED if action.drop_reason is DropReason.SKIPPED else Place.DROPPED)
    if place is Place.FINISHED:
        group.num_finished -= 1
        group.num_tokens -= trajectory.prompt_tokens
    group.num_dropped += 1
    group.update_version()
    state.complete_groups.pop(group.group_id, None)
    state.group_tally.touch(group)
    if state.training:
        state.settle_group(group)
    elif group.is_complete:
        state.close_group(group)


def _evict_trajectory(state: ClusterState, action: act.EvictTrajectory) -> None:
    trajectory = _live_trajectory(state, action.trajectory_id, action)
    require(trajectory.place in (Place.READY, Place.IN_TOOL) and not trajectory.migrating, action)
    state.change_residence(trajectory, None)


def _publish_weights(state: ClusterState, action: act.PublishWeights) -> None:
    trainer = state.trainer
    require(not trainer.publishing, action)
    if not trainer.published_version < action.version <= trainer.version:
        raise InvariantViolation(4, f"{action}: trained up to {trainer.version}")
    trainer.publishing = True


def _load_weights(state: ClusterState, action: act.LoadWeights) -> None:
    replica = known_replica(state, action.replica_id, action)
    require(replica.status is ReplicaStatus.READY and not replica.loading, action)
    if not replica.weight_version < action.version <= state.trainer.published_version:
        raise InvariantViolation(4, f"{action}: published up to {state.trainer.published_version}")
    replica.loading = True


def _start_train_step(state: ClusterState, action: act.StartTrainStep) -> None:
    trainer = state.trainer
    require(state.training and not trainer.stepping and len(action.group_ids) > 0, action)
    accumulated_ids = trainer.accumulated
    require(not trainer.accumulating and set(accumulated_ids) <= set(action.group_ids), action)
    if trainer.colocated:
        require_vacant_gpus(state)
    num_trajectories = num_tokens = 0
    rest: list[int] = []
    for group_id in action.group_ids:
        group = _trainable_group(state, group_id, action)
        del state.complete_groups[group_id]
        state.group_tally.touch(group)
        if group_id not in accumulated_ids:
            rest += _begin_training(state, group)
        num_trajectories += group.num_finished
        num_tokens += group.num_tokens
    require((num_trajectories, num_tokens) == (action.num_trajectories, action.num_tokens), action)
    require(not accumulated_ids or sorted(rest) == sorted(action.trajectory_tokens), action)
    trainer.stepping, trainer.accumulated = True, ()


def _accumulate_gradients(state: ClusterState, action: act.AccumulateGradients) -> None:
    trainer = state.trainer
    require(state.training and not trainer.stepping and not trainer.accumulating, action)
    dp_size = trainer.layout[3] if trainer.layout else 1
    require(len(set(action.dp_ranks) & set(range(dp_size))) == len(action.dp_ranks), action)
    if not action.group_ids:
        state.release_accumulated()
    elif trainer.colocated:
        require_vacant_gpus(state, action.dp_ranks)
    lengths: list[int] = []
    for group_id in action.group_ids:
        lengths += _begin_training(state, _trainable_group(state, group_id, action))
    require(sorted(lengths) == sorted(action.trajectory_tokens), action)
    trainer.accumulating = True
    trainer.accumulated += action.group_ids


def _trainable_group(state: ClusterState, group_id: GroupId, action: act.Action) -> Group:
    group, version = state.complete_groups.get(group_id), state.trainer.version
    if group is None:
        raise InvariantViolation(6, f"{action}: group {group_id} is not complete")
    if 0 <= group.version_min < version - state.max_head_offpolicyness:
        raise InvariantViolation(
            5, f"group {group_id} has a token of version {group.version_min} at version {version}"
        )
    return group


def _begin_training(state: ClusterState, group: Group) -> list[int]:
    """Mark the group's trajectories as `TRAINING` and return their lengths in tokens."""
    lengths: list[int] = []
    for trajectory in group.live.values():
        state.move(trajectory, Place.TRAINING)
        lengths += (trajectory.prompt_tokens,)
    return lengths
