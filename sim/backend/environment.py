"""The simulator's `EnvironmentPort`, which models sandbox starts, tool calls and rewards."""

from functools import partial

from simpy.events import Event

from libra.core import events as ev
from libra.core.actions import DropTrajectory, PrepareEnvironment, StartTrajectory
from libra.core.ids import ActionId, ToolStatus
from libra.core.ports import Emit
from sim.backend.episodes import Episode
from sim.backend.slots import Queues, SlotQueues
from sim.engine.clock import ARRIVAL, TICKS_PER_S, Callbacks, Clock, to_ticks


class SimEnvironment:
    """Simulates each episode's sandbox start, tool calls and reward.

    Latencies and outcomes come from the workload. A call longer than `tool_timeout_s` times out.

    Args:
        queues: The concurrency limits on starts, calls and rewards, or None for no limits.
    """

    def __init__(
        self,
        clock: Clock,
        episodes: dict[int, Episode],
        tool_timeout_s: float,
        emit: Emit,
        queues: Queues | None = None,
    ) -> None:
        self._queues = queues
        # Environments being prewarmed through a queue, each with its deferred start event, if any.
        self._preparing: dict[int, ev.TrajectoryStarted | None] = {}
        self._clock = clock
        self._episodes = episodes
        self._timeout_s = tool_timeout_s
        self._emit = emit
        self._returns: Callbacks = [self._on_tool_return]
        self._ready_t: dict[int, int] = {}  # When each prewarmed, unused environment is ready.
        self.num_finished = 0

    def _queues_of(self, episode: Episode) -> SlotQueues | None:
        return None if self._queues is None else self._queues.of(episode.group_id)

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        """Prewarm a trajectory's environment, and emit `EnvironmentPrepared` when it is ready."""
        prepared = ev.EnvironmentPrepared(action_id, action.trajectory_id)
        episode = self._episodes[action.trajectory_id]
        latency_t = to_ticks(episode.start_latency_s)
        queues = self._queues_of(episode)
        if queues is not None and queues.limits_starts and latency_t:
            self._preparing[action.trajectory_id] = None
            ended = partial(self._prepared, action_id, episode)
            queues.start(episode.trajectory_id, episode.group_id, latency_t, ended)
            return
        self._ready_t[action.trajectory_id] = self._clock.now + latency_t
        self._clock.call_later(latency_t, lambda: self._emit(prepared))

    def _prepared(self, action_id: ActionId, episode: Episode, waited_s: float) -> None:
        started = self._preparing.pop(episode.trajectory_id)
        if started is None and not episode.dropped:
            self._ready_t[episode.trajectory_id] = self._clock.now
        self._emit(ev.EnvironmentPrepared(action_id, episode.trajectory_id, waited_s))
        if started is not None:
            self._emit(started)

    def _started(self, action_id: ActionId, episode: Episode, waited_s: float) -> None:
        self._emit(ev.TrajectoryStarted(action_id, episode.trajectory_id, 0, waited_s))

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        """Start a trajectory, and emit `TrajectoryStarted` once its environment is ready."""
        started = ev.TrajectoryStarted(action_id, action.trajectory_id)
        episode = self._episodes[action.trajectory_id]
        latency_s, queues = episode.start_latency_s, self._queues_of(episode)
        if action.trajectory_id in self._preparing:
            self._preparing[action.trajectory_id] = started
        elif action.trajectory_id in self._ready_t:
            left_t = self._ready_t.pop(action.trajectory_id) - self._clock.now
            if left_t > 0:
                self._clock.call_later(left_t, lambda: self._emit(started))
            else:
                self._emit(started)
        elif latency_s > 0 and queues is not None and queues.limits_starts:
            ended = partial(self._started, action_id, episode)
            queues.start(episode.trajectory_id, episode.group_id, to_ticks(latency_s), ended)
        elif latency_s > 0:
            self._clock.call_later(to_ticks(latency_s), lambda: self._emit(started))
        else:
            self._emit(started)

    def drop(self, action: DropTrajectory) -> None:
        """Tear down a dropped trajectory's environment, discarding any tool call in flight."""
        self._ready_t.pop(action.trajectory_id, None)
        episode = self._episodes.pop(action.trajectory_id, None)
        if episode is not None:  # A finished episode no longer has an environment.
            episode.dropped = True
            if (queues := self._queues_of(episode)) is not None:
                queues.leave(episode.trajectory_id, episode.group_id)

    def after_turn(self, episode: Episode, turn: int) -> None:
        """Run the tool call that follows a finished turn, or compute the reward after the last turn."""
        latency_s = episode.columns.tool_latency_s[episode.row + turn]
        if latency_s > self._timeout_s:
            latency_s = self._timeout_s
        queues = None if self._queues is None else self._queues.of(episode.group_id)
        if queues is not None and latency_s > 0 and not episode.dropped:
            run = queues.reward if turn + 1 == episode.num_turns else queues.call
            ended = partial(self._emit_result, episode, turn)
            run(episode.trajectory_id, episode.group_id, to_ticks(latency_s), ended)
            return
        # This is the simulator's hot path, so it uses one SimPy event per turn and no closure.
        self._clock.wake(self._returns, ARRIVAL, round(latency_s * TICKS_PER_S), (episode, turn))

    def _on_tool_return(self, returns: Event) -> None:
        what: tuple[Episode, int] = returns._value
        episode, turn = what
        self._emit_result(episode, turn, 0.0)

    def _emit_result(self, episode: Episode, turn: int, waited_s: float) -> None:
        if episode.dropped:
            return
        columns, row = episode.columns, episode.row + turn
        trajectory_id = episode.trajectory_id
        if turn + 1 == episode.num_turns:
            del self._episodes[episode.trajectory_id]
            self.num_finished += 1
            if (queues := self._queues_of(episode)) is not None:
                queues.leave(trajectory_id, episode.group_id)
            self._emit(
                ev.TrajectoryFinished(
                    trajectory_id,
                    episode.num_turns,
                    episode.reward,
                    "",
                    episode.forked_tokens,
                    False,
                    "",
                    waited_s,
                )
            )
            return
        latency_s, status = columns.tool_latency_s[row], columns.tool_status[row]
        if latency_s > self._timeout_s:
            latency_s, status = self._timeout_s, ToolStatus.TIMEOUT
        self._emit(
            ev.ToolReturned(
                trajectory_id,
                turn,
                columns.tool_names[columns.tool[row]],
                status,
                columns.payload_tokens[row],
                latency_s + waited_s,
                columns.prompt_tokens[row + 1],
                waited_s,
            )
        )
