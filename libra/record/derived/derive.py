"""Derives the turn, trajectory, train step and replica tables from controller events and actions.

The only other input is the engines' optional usage report, so simulated and real runs share this code. Memory grows
with the work in flight, plus a row for each train step, replica, plan and change of GPU roles.
"""

from array import array
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from math import isnan, nan
from typing import Any, cast

from libra.core import actions as ac
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.ids import DropReason, Ending, FailureKind, Place, Supply
from libra.record.derived.cluster import (
    ACTIONS,
    EVENTS,
    ClusterRows,
    ReplicaStats,
    ReplicaUsage,
    count_preempted,
)
from libra.record.derived.trajectories import (
    NO_VERSION,
    DoneTurns,
    FailedRow,
    MigrationRows,
    OpenTurn,
    StepStats,
    TrajectoryStats,
)

# Cached, because looking up an enum member costs as much as the rest of a handler's assignment.
_STARTING, _READY, _GENERATING, _IN_TOOL = Place.STARTING, Place.READY, Place.GENERATING, Place.IN_TOOL
_FINISHED, _TRAINING, _DROPPED = Place.FINISHED, Place.TRAINING, Place.DROPPED
_ABORTED = FailureKind.ABORTED


class Deriver:
    """A builder of turn, trajectory, train step and replica rows from controller events and actions.

    Pass the events and actions to `feed` in order. Completed rows stay in memory until the caller takes them.

    Args:
        training: Whether to keep finished trajectories in memory until they are trained on or dropped.
        keep_turns: Whether to build rows for finished turns. Failed attempts always get rows.
    """

    def __init__(self, training: bool, *, keep_turns: bool = True) -> None:
        self.training, self._keep_turns = training, keep_turns
        self.turns = DoneTurns()
        self.num_kept_turns = 0
        self.failed: list[FailedRow] = []
        self.trajectories: list[TrajectoryStats] = []
        self.steps: dict[int, StepStats] = {}
        self.cluster = ClusterRows()
        self.replicas = self.cluster.replicas
        self.migrations = MigrationRows()
        self._ready_s = array("d")
        self._push = False
        self.now_s = 0.0
        self._seq = 0
        self._stats: dict[int, TrajectoryStats] = {}
        self._groups: dict[int, list[TrajectoryStats]] = {}
        self._asked: dict[int, tuple[ac.StartTrainStep, float]] = {}
        self._last_step_end_s = self._streamed_s = 0.0
        # The trainer's DP size, and the fraction of its ranks in the current gradient accumulation.
        self._dp_size, self._rank_share = 1, 1.0
        self._on_event: dict[type, Callable[[Any], None]] = {
            ev.TurnFinished: self._turn_finished,
            ev.ToolReturned: self._tool_returned,
            ev.TrajectoryArrived: self._arrived,
            ev.TrajectoryStarted: self._started,
            ev.EnvironmentPrepared: self._prepared,
            ev.TrajectoryFinished: self._finished,
            ev.TrajectoryScored: self._scored,
            ev.TurnFailed: self._turn_failed,
            ev.TrainStepFinished: self._step_finished,
            ev.GradientsAccumulated: self._accumulated,
            ev.WeightsPublished: self._published,
            ev.WeightsLoaded: self._loaded,
            ev.ActionFailed: self._action_failed,
            ev.RunStarted: self._run_started,
            ev.TrajectoryMigrated: lambda event: self.migrations.copied(event, self.now_s),
            **dict.fromkeys(EVENTS, lambda event: self.cluster.on_event(event, self.now_s)),
        }
        self._on_action: dict[type, Callable[[int, Any], None]] = {
            ac.SubmitTurn: self._submit,
            ac.StartTrajectory: self._start,
            ac.PrepareEnvironment: self._prepare,
            ac.DropTrajectory: self._drop,
            ac.StartTrainStep: self._start_step,
            ac.AccumulateGradients: self._accumulate,
            ac.MigrateTrajectory: self._migrate,
            **dict.fromkeys(ACTIONS, lambda i, action: self.cluster.on_action(i, action, self.now_s)),
        }

    def feed(self, steps: Iterable[Step]) -> None:
        """Process the events and actions of controller steps, in order."""
        on_event, on_action = self._on_event, self._on_action
        for step in steps:
            self.now_s = step.now_s
            self._seq = step.seq
            event = step.event
            handler = on_event.get(type(event))
            if handler is not None:
                handler(event)
            if step.actions:
                action_id = step.first_action_id
                for action in step.actions:
                    act = on_action.get(type(action))
                    if act is not None:
                        act(action_id, action)
                    action_id += 1

    def end(self, usage: Mapping[int, ReplicaUsage]) -> list[tuple[ReplicaStats, ReplicaUsage | None]]:
        """Finalize all open rows at the end of the run, and return the replicas in order of appearance."""
        for stats in self._stats.values():
            self._close_turn(stats, nan)
            self.trajectories.append(stats)
        self._stats.clear()
        self._groups.clear()
        return self.replicas.run_over(self.now_s, usage)

    def _run_started(self, event: ev.RunStarted) -> None:
        self._push = event.supply is Supply.PUSH
        self._dp_size = event.train_layout[3] if event.train_layout else 1
        self.cluster.on_event(event, self.now_s)

    # Turns and tools.

    def _submit(self, action_id: int, action: ac.SubmitTurn) -> None:
        replica = self.replicas[action.replica_id]
        replica.submitted(self.now_s)
        stats = self._stats[action.trajectory_id]
        stats.on_replica = action.replica_id
        stats.place = _GENERATING

    def _migrate(self, action_id: int, action: ac.MigrateTrajectory) -> None:
        self.migrations.ask(action_id, action, self._stats[action.trajectory_id], self.now_s)

    def _turn_finished(self, event: ev.TurnFinished) -> None:
        replica = self.replicas[event.replica_id]
        output = event.output_tokens
        replica.num_turns += 1
        replica.output_tokens += output
        replica.turn_ended(self.now_s)
        stats = self._stats[event.trajectory_id]
        stats.generated(event.version_first, event.version_last, event.version_token_sum, output)
        stats.num_turns += 1
        stats.turn_ended_s = event.finished_s
        replica.prefilled(event, stats.kv_tokens if stats.attempt else stats.prefix_tokens)
        if event.num_preemptions or event.recomputed_tokens:
            count_preempted(event, replica, stats)
        if self._keep_turns:
            stats.hold(self.num_kept_turns, self._seq, replica.ready.tp, event)
            self.num_kept_turns += 1
        self._ready_s.append(stats.ready_s)
        stats.attempt = 0
        stats.context_tokens = event.prompt_tokens + output
        self.migrations.served(stats, event)
        stats.on_replica = NO_VERSION
        if stats.drop_reason is None:
            stats.place = _IN_TOOL
        else:
            self._finalize_trajectory(stats)

    def _turn_failed(self, event: ev.TurnFailed) -> None:
        replica = self.replicas[event.replica_id]
        replica.output_tokens += event.output_tokens
        replica.turn_ended(self.now_s)
        stats = self._stats[event.trajectory_id]
        tokens = event.output_tokens
        if tokens:
            replica.prefilled(event, stats.kv_tokens if stats.attempt else stats.prefix_tokens)
        self.migrations.served(stats, event)
        stats.generated(event.version_first, event.version_last, event.version_token_sum, tokens)
        if event.kind is _ABORTED:
            stats.num_aborted_turns += 1
        else:
            stats.num_failed_turns += 1
        count_preempted(event, replica, stats)
        self.failed.append(
            (event, self._seq, stats.attempt, replica.ready.tp, stats.prefix_tokens, stats.ready_s)
        )
        stats.attempt += 1
        stats.on_replica = NO_VERSION
        if stats.drop_reason is None:
            stats.place = _READY
        else:
            self._finalize_trajectory(stats)

    def _tool_returned(self, event: ev.ToolReturned) -> None:
        stats = self._stats.get(event.trajectory_id)
        if stats is None:
            return  # The trajectory has been dropped.
        turn, waited_s = stats.open_turn, event.waited_s
        own_s = event.latency_s - waited_s
        stats.in_tools_s += own_s
        stats.slot_wait_s += waited_s
        if turn is not None:
            # An external agent's next LLM call may be the first sign of which tool it ran.
            if stats.is_agent:
                turn = (*turn[:5], event.tool_name, turn[6])
            self.turns.add(turn, event.status._value_, event.payload_tokens, own_s, waited_s)
            stats.open_turn = None
        shared = event.prompt_tokens - event.payload_tokens
        stats.prefix_tokens = shared if shared == stats.context_tokens or stats.is_agent else NO_VERSION
        stats.ready_s = self.now_s
        stats.place = _READY

    def _close_turn(self, stats: TrajectoryStats, latency_s: float, waited_s: float = 0.0) -> None:
        """Complete the row of a trajectory's last turn without a tool result, because the episode is over."""
        if stats.open_turn is not None:
            self.turns.add(stats.open_turn, None, -1, latency_s - waited_s, waited_s)
            stats.open_turn = None

    def take_ready_s(self) -> "array[float]":
        """Return the ready-to-submit times of the turns that have finished since the last call, in order."""
        taken, self._ready_s = self._ready_s, array("d")
        return taken

    def take_turns(self) -> tuple[DoneTurns, list[int]]:
        """Remove and return the completed turn rows, and list the indices of turns still awaiting a tool result.

        The waiting turns are then renumbered from 0, in the order of that list.
        """
        done, self.turns = self.turns, DoneTurns()
        staying: list[int] = []
        for stats in self._stats.values():
            if stats.open_turn is not None:
                number, *rest = stats.open_turn
                stats.open_turn = cast(OpenTurn, (len(staying), *rest))
                staying.append(number)
        self.num_kept_turns = len(staying)
        return done, staying

    # Trajectories.

    def _arrived(self, event: ev.TrajectoryArrived) -> None:
        stats = self._stats[event.trajectory_id] = TrajectoryStats(event, self.now_s)
        # A pushed request's client waits from arrival, but nobody waits for a fetched prompt until it starts.
        stats.ready_s = self.now_s if self._push else nan
        self._groups.setdefault(event.group_id, []).append(stats)

    def _start(self, action_id: int, action: ac.StartTrajectory) -> None:
        stats = self._stats[action.trajectory_id]
        if stats.requested_s != stats.requested_s:  # It is nan unless the sandbox was prewarmed.
            stats.requested_s = self.now_s
        stats.asked_s = self.now_s
        stats.place = _STARTING

    def _prepare(self, action_id: int, action: ac.PrepareEnvironment) -> None:
        self._stats[action.trajectory_id].requested_s = self.now_s

    def _prepared(self, event: ev.EnvironmentPrepared) -> None:
        stats = self._stats.get(event.trajectory_id)
        if stats is not None:
            stats.prepared_s = self.now_s
            stats.start_wait_s += event.waited_s

    def _started(self, event: ev.TrajectoryStarted) -> None:
        stats = self._stats.get(event.trajectory_id)
        if stats is not None:
            stats.started_s = self.now_s
            if isnan(stats.prepared_s):  # A prewarmed sandbox's start ended before this wait.
                stats.start_wait_s += event.waited_s
            stats.slot_wait_s += event.waited_s
            stats.starting_s = self.now_s - stats.asked_s - event.waited_s
            if event.prompt_tokens:
                stats.arrived = replace(stats.arrived, prompt_tokens=event.prompt_tokens)
                stats.is_agent = True
            if not self._push:
                stats.ready_s = self.now_s
            stats.place = _READY

    def _finished(self, event: ev.TrajectoryFinished) -> None:
        stats = self._stats.get(event.trajectory_id)
        if stats is None:
            return  # The trajectory has been dropped.
        if stats.open_turn is not None:
            self._close_turn(stats, self.now_s - stats.open_turn[6], event.waited_s)
        stats.rewarded(self.now_s, self.now_s - stats.turn_ended_s, event.waited_s)
        stats.finished_s = self.now_s
        stats.reward = event.reward
        stats.forked_tokens = event.forked_tokens
        stats.after_action_tokens = event.after_action_tokens
        stats.ending = event.ending or None
        stats.place = _FINISHED
        if not (self.training or event.awaits_reward):
            self._finalize_trajectory(stats)

    def _scored(self, event: ev.TrajectoryScored) -> None:
        stats = self._stats[event.trajectory_id]
        if event.ending:
            stats.ending = event.ending
        elif event.error and stats.ending:
            stats.ending = Ending.NO_VERDICT.value
        stats.reward = event.reward
        stats.rewarded(self.now_s, self.now_s - stats.finished_s, event.waited_s)
        if not self.training:
            self._finalize_trajectory(stats)

    def _drop(self, action_id: int, action: ac.DropTrajectory) -> None:
        stats = self._stats[action.trajectory_id]
        self._close_turn(stats, nan)
        stats.place = Place.SKIPPED if action.drop_reason is DropReason.SKIPPED else _DROPPED
        stats.drop_reason = action.drop_reason.value
        # If a turn is in flight, its end event will still arrive and needs this trajectory.
        if stats.on_replica == NO_VERSION:
            self._finalize_trajectory(stats)

    def _finalize_trajectory(self, stats: TrajectoryStats) -> None:
        self._close_turn(stats, nan)
        self.trajectories.append(stats)
        del self._stats[stats.arrived.trajectory_id]
        group = self._groups.get(stats.arrived.group_id)
        if group is not None:
            group.remove(stats)
            if not group:
                del self._groups[stats.arrived.group_id]

    # Training and weights.

    def _batch_trajectories(self, action: ac.StartTrainStep) -> list[TrajectoryStats]:
        trajectories = [stats for group_id in action.group_ids for stats in self._groups.get(group_id, ())]
        return [stats for stats in trajectories if stats.drop_reason is None]

    def _start_step(self, action_id: int, action: ac.StartTrainStep) -> None:
        self._asked[action_id] = (action, self.now_s)
        for stats in self._batch_trajectories(action):
            stats.place = _TRAINING

    def _action_failed(self, event: ev.ActionFailed) -> None:
        self.migrations.failed(event, self.now_s)
        self.cluster.on_event(event, self.now_s)
        asked = self._asked.pop(event.closes, None)
        if asked is not None:
            for stats in self._batch_trajectories(asked[0]):
                stats.place = _FINISHED

    def _step_finished(self, event: ev.TrainStepFinished) -> None:
        action, requested_s = self._asked.pop(event.closes)
        consumed = self._batch_trajectories(action)
        for stats in consumed:
            stats.set_trained(event.version)
        resize_s = self.cluster.take_resize_s()
        step = StepStats.of(event, len(action.group_ids), requested_s, self._last_step_end_s, resize_s)
        step.streamed_s, self._streamed_s = self._streamed_s, 0.0
        self.steps[event.version] = step
        self._last_step_end_s = event.finished_s
        step.consume(consumed)
        for stats in consumed:
            self._finalize_trajectory(stats)

    def _accumulate(self, action_id: int, action: ac.AccumulateGradients) -> None:
        self._rank_share = len(action.dp_ranks) / self._dp_size or 1.0

    def _accumulated(self, event: ev.GradientsAccumulated) -> None:
        self._streamed_s += (event.finished_s - event.started_s) * self._rank_share

    def _published(self, event: ev.WeightsPublished) -> None:
        step = self.steps.get(event.version)
        if step is not None:
            step.publish_started_s = event.started_s
            step.publish_finished_s = event.finished_s

    def _loaded(self, event: ev.WeightsLoaded) -> None:
        self.replicas[event.replica_id].loaded(event.started_s, event.finished_s)
        step = self.steps.get(event.version)
        if step is not None:
            step.loaded(event.started_s, event.finished_s)
