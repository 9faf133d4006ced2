"""Derives the turn, trajectory, train step and replica tables from controller events and actions.

The tables depend on nothing else, so simulated and real runs share this code. Memory grows with the work in
flight, not with the run's length.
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
    ReplicaLife,
    ReplicaUsage,
    count_preempted,
)
from libra.record.derived.trajectories import (
    NO_VERSION,
    DoneTurns,
    FailedRow,
    Life,
    MigrationRows,
    OpenTurn,
    StepLife,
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
        self.trajectories: list[Life] = []
        self.steps: dict[int, StepLife] = {}
        self.cluster = ClusterRows()
        self.replicas = self.cluster.replicas
        self.migrations = MigrationRows()
        self._ready_s = array("d")
        self._push = False
        self.now_s = 0.0
        self._seq = 0
        self._lives: dict[int, Life] = {}
        self._groups: dict[int, list[Life]] = {}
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

    def end(self, usage: Mapping[int, ReplicaUsage]) -> list[tuple[ReplicaLife, ReplicaUsage | None]]:
        """Finalize all open rows at the end of the run, and return the replicas in order of appearance."""
        for life in self._lives.values():
            self._close_turn(life, nan)
            self.trajectories.append(life)
        self._lives.clear()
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
        life = self._lives[action.trajectory_id]
        life.on_replica = action.replica_id
        life.place = _GENERATING

    def _migrate(self, action_id: int, action: ac.MigrateTrajectory) -> None:
        self.migrations.ask(action_id, action, self._lives[action.trajectory_id], self.now_s)

    def _turn_finished(self, event: ev.TurnFinished) -> None:
        replica = self.replicas[event.replica_id]
        output = event.output_tokens
        replica.num_turns += 1
        replica.output_tokens += output
        replica.turn_ended(self.now_s)
        life = self._lives[event.trajectory_id]
        life.generated(event.version_first, event.version_last, event.version_token_sum, output)
        life.num_turns += 1
        life.turn_ended_s = event.finished_s
        replica.prefilled(event, life.kv_tokens if life.attempt else life.prefix_tokens)
        if event.num_preemptions or event.recomputed_tokens:
            count_preempted(event, replica, life)
        if self._keep_turns:
            life.hold(self.num_kept_turns, self._seq, replica.ready.tp, event)
            self.num_kept_turns += 1
        self._ready_s.append(life.ready_s)
        life.attempt = 0
        life.context_tokens = event.prompt_tokens + output
        self.migrations.served(life, event)
        life.on_replica = NO_VERSION
        if life.drop_reason is None:
            life.place = _IN_TOOL
        else:
            self._finalize_trajectory(life)

    def _turn_failed(self, event: ev.TurnFailed) -> None:
        replica = self.replicas[event.replica_id]
        replica.output_tokens += event.output_tokens
        replica.turn_ended(self.now_s)
        life = self._lives[event.trajectory_id]
        tokens = event.output_tokens
        if tokens:
            replica.prefilled(event, life.kv_tokens if life.attempt else life.prefix_tokens)
        self.migrations.served(life, event)
        life.generated(event.version_first, event.version_last, event.version_token_sum, tokens)
        if event.kind is _ABORTED:
            life.num_aborted_turns += 1
        else:
            life.num_failed_turns += 1
        count_preempted(event, replica, life)
        self.failed.append(
            (event, self._seq, life.attempt, replica.ready.tp, life.prefix_tokens, life.ready_s)
        )
        life.attempt += 1
        life.on_replica = NO_VERSION
        if life.drop_reason is None:
            life.place = _READY
        else:
            self._finalize_trajectory(life)

    def _tool_returned(self, event: ev.ToolReturned) -> None:
        life = self._lives.get(event.trajectory_id)
        if life is None:
            return  # The trajectory has been dropped.
        turn, waited_s = life.open_turn, event.waited_s
        own_s = event.latency_s - waited_s
        life.in_tools_s += own_s
        life.slot_wait_s += waited_s
        if turn is not None:
            if life.is_agent:  # An external agent's next LLM call may be the first sign of which tool it ran.
                turn = (*turn[:5], event.tool_name, turn[6])
            self.turns.add(turn, event.status._value_, event.payload_tokens, own_s, waited_s)
            life.open_turn = None
        shared = event.prompt_tokens - event.payload_tokens
        life.prefix_tokens = shared if shared == life.context_tokens or life.is_agent else NO_VERSION
        life.ready_s = self.now_s
        life.place = _READY

    def _close_turn(self, life: Life, latency_s: float, waited_s: float = 0.0) -> None:
        """Complete the row of a trajectory's last turn without a tool result, because the episode is over."""
        if life.open_turn is not None:
            self.turns.add(life.open_turn, None, -1, latency_s - waited_s, waited_s)
            life.open_turn = None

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
        for life in self._lives.values():
            if life.open_turn is not None:
                number, *rest = life.open_turn
                life.open_turn = cast(OpenTurn, (len(staying), *rest))
                staying.append(number)
        self.num_kept_turns = len(staying)
        return done, staying

    # Trajectories.

    def _arrived(self, event: ev.TrajectoryArrived) -> None:
        life = self._lives[event.trajectory_id] = Life(event, self.now_s)
        # A pushed request's client waits from arrival, but nobody waits for a fetched prompt until it starts.
        life.ready_s = self.now_s if self._push else nan
        self._groups.setdefault(event.group_id, []).append(life)

    def _start(self, action_id: int, action: ac.StartTrajectory) -> None:
        life = self._lives[action.trajectory_id]
        if life.requested_s != life.requested_s:  # It is nan unless the sandbox was prewarmed.
            life.requested_s = self.now_s
        life.asked_s = self.now_s
        life.place = _STARTING

    def _prepare(self, action_id: int, action: ac.PrepareEnvironment) -> None:
        self._lives[action.trajectory_id].requested_s = self.now_s

    def _prepared(self, event: ev.EnvironmentPrepared) -> None:
        life = self._lives.get(event.trajectory_id)
        if life is not None:
            life.prepared_s = self.now_s
            life.start_wait_s += event.waited_s

    def _started(self, event: ev.TrajectoryStarted) -> None:
        life = self._lives.get(event.trajectory_id)
        if life is not None:
            life.started_s = self.now_s
            if isnan(life.prepared_s):  # A prewarmed sandbox's start ended before this wait.
                life.start_wait_s += event.waited_s
            life.slot_wait_s += event.waited_s
            life.starting_s = self.now_s - life.asked_s - event.waited_s
            if event.prompt_tokens:
                life.arrived, life.is_agent = replace(life.arrived, prompt_tokens=event.prompt_tokens), True
            if not self._push:
                life.ready_s = self.now_s
            life.place = _READY

    def _finished(self, event: ev.TrajectoryFinished) -> None:
        life = self._lives.get(event.trajectory_id)
        if life is None:
            return  # The trajectory has been dropped.
        if life.open_turn is not None:
            self._close_turn(life, self.now_s - life.open_turn[6], event.waited_s)
        life.rewarded(self.now_s, self.now_s - life.turn_ended_s, event.waited_s)
        life.finished_s = self.now_s
        life.reward = event.reward
        life.forked_tokens = event.forked_tokens
        life.after_action_tokens = event.after_action_tokens
        life.ending = event.ending or None
        life.place = _FINISHED
        if not (self.training or event.awaits_reward):
            self._finalize_trajectory(life)

    def _scored(self, event: ev.TrajectoryScored) -> None:
        life = self._lives[event.trajectory_id]
        if event.ending:
            life.ending = event.ending
        elif event.error and life.ending:
            life.ending = Ending.NO_VERDICT.value
        life.reward = event.reward
        life.rewarded(self.now_s, self.now_s - life.finished_s, event.waited_s)
        if not self.training:
            self._finalize_trajectory(life)

    def _drop(self, action_id: int, action: ac.DropTrajectory) -> None:
        life = self._lives[action.trajectory_id]
        self._close_turn(life, nan)
        life.place = Place.SKIPPED if action.drop_reason is DropReason.SKIPPED else _DROPPED
        life.drop_reason = action.drop_reason.value
        # If a turn is in flight, its end event will still arrive and needs this trajectory.
        if life.on_replica == NO_VERSION:
            self._finalize_trajectory(life)

    def _finalize_trajectory(self, life: Life) -> None:
        """Queue a trajectory's row for writing and stop tracking the trajectory."""
        self._close_turn(life, nan)
        self.trajectories.append(life)
        del self._lives[life.arrived.trajectory_id]
        group = self._groups.get(life.arrived.group_id)
        if group is not None:
            group.remove(life)
            if not group:
                del self._groups[life.arrived.group_id]

    # Training and weights.

    def _batch_trajectories(self, action: ac.StartTrainStep) -> list[Life]:
        lives = [life for group_id in action.group_ids for life in self._groups.get(group_id, ())]
        return [life for life in lives if life.drop_reason is None]

    def _start_step(self, action_id: int, action: ac.StartTrainStep) -> None:
        self._asked[action_id] = (action, self.now_s)
        for life in self._batch_trajectories(action):
            life.place = _TRAINING

    def _action_failed(self, event: ev.ActionFailed) -> None:
        self.migrations.failed(event, self.now_s)
        self.cluster.on_event(event, self.now_s)
        asked = self._asked.pop(event.closes, None)
        if asked is not None:
            for life in self._batch_trajectories(asked[0]):
                life.place = _FINISHED

    def _step_finished(self, event: ev.TrainStepFinished) -> None:
        action, requested_s = self._asked.pop(event.closes)
        consumed = self._batch_trajectories(action)
        for life in consumed:
            life.set_trained(event.version)
        resize_s = self.cluster.take_resize_s()
        step = StepLife.of(event, len(action.group_ids), requested_s, self._last_step_end_s, resize_s)
        step.streamed_s, self._streamed_s = self._streamed_s, 0.0
        self.steps[event.version] = step
        self._last_step_end_s = event.finished_s
        step.consume(consumed)
        for life in consumed:
            self._finalize_trajectory(life)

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
