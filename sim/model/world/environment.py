"""Episodes' environments: starts, tool calls with a timeout, rewards. The `EnvironmentPort` of the simulator."""

from simpy.events import Event

from libra.core import events as ev
from libra.core.actions import DropTrajectory, PrepareEnvironment, StartTrajectory
from libra.core.ids import ActionId, ToolStatus
from libra.core.ports import Emit
from sim.model.clock import ARRIVAL, TICKS_PER_S, Callbacks, Clock, to_ticks
from sim.model.world.episodes import Episode


class SimEnvironment:
    """See the module. Latencies and outcomes come from the workload; a call longer than the timeout is one."""

    def __init__(self, clock: Clock, episodes: dict[int, Episode], tool_timeout_s: float, emit: Emit) -> None:
        self._clock = clock
        self._episodes = episodes
        self._timeout_s = tool_timeout_s
        self._emit = emit
        self._returns: Callbacks = [self._returned]
        self._ready_t: dict[int, int] = {}  # of the prepared environments that wait for their trajectories
        self.num_finished = 0

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        """See `EnvironmentPort`."""
        prepared = ev.EnvironmentPrepared(action_id, action.trajectory_id)
        latency_t = to_ticks(self._episodes[action.trajectory_id].start_latency_s)
        self._ready_t[action.trajectory_id] = self._clock.now + latency_t
        self._clock.call_later(latency_t, lambda: self._emit(prepared))

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        """See `EnvironmentPort`."""
        started = ev.TrajectoryStarted(action_id, action.trajectory_id)
        latency_s = self._episodes[action.trajectory_id].start_latency_s
        if action.trajectory_id in self._ready_t:
            left_t = self._ready_t.pop(action.trajectory_id) - self._clock.now
            if left_t > 0:
                self._clock.call_later(left_t, lambda: self._emit(started))
            else:
                self._emit(started)
        elif latency_s > 0:
            self._clock.call_later(to_ticks(latency_s), lambda: self._emit(started))
        else:
            self._emit(started)

    def drop(self, action: DropTrajectory) -> None:
        """See `EnvironmentPort`."""
        self._ready_t.pop(action.trajectory_id, None)
        episode = self._episodes.pop(action.trajectory_id, None)
        if episode is not None:  # one that has finished has no environment any more
            episode.dropped = True

    def after_turn(self, episode: Episode, turn: int) -> None:
        """The turn is over: call its tool, or end the episode."""
        latency_s = episode.columns.tool_latency_s[episode.row + turn]
        if latency_s > self._timeout_s:
            latency_s = self._timeout_s
        # The hot path of the world: one SimPy event per turn, without a closure.
        self._clock.wake(self._returns, ARRIVAL, round(latency_s * TICKS_PER_S), (episode, turn))

    def _returned(self, returns: Event) -> None:
        what: tuple[Episode, int] = returns._value
        episode, turn = what
        if episode.dropped:
            return
        columns, row = episode.columns, episode.row + turn
        trajectory_id = episode.trajectory_id
        if turn + 1 == episode.num_turns:
            del self._episodes[episode.trajectory_id]
            self.num_finished += 1
            self._emit(
                ev.TrajectoryFinished(
                    trajectory_id, episode.num_turns, episode.reward, "", episode.forked_tokens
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
                latency_s,
                columns.prompt_tokens[row + 1],
            )
        )
