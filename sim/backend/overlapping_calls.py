"""Simulates concurrent LLM calls by the agents of one episode, if the calls overlapped in the trace.

The controller allows one turn in flight per trajectory, so an overlapping call is sent to the engine early. The
controller's later `SubmitTurn` adopts that request, whether it is still running or has ended.
"""

from functools import partial
from math import isnan

from libra.core.ids import NO_ACTION, FailureKind, ReplicaId
from sim.backend.episodes import Episode, Forks
from sim.backend.replica import Replica, TurnRequest
from sim.engine import Engine
from sim.engine.clock import Clock, to_ticks

_FIRST_REQUEST_ID = 1 << 50


class EarlyCall:
    """An LLM call that was sent to an engine before the controller submitted its turn, and the call's outcome."""

    def __init__(self, request: TurnRequest, engine: Engine) -> None:
        self.request, self.engine = request, engine
        self.has_ended = False
        self.taken_t = -1
        self.failure: FailureKind | None = None


class OverlappingCalls:
    """Sends an episode's overlapping LLM calls to an engine early. Each uses the replica of the call it follows."""

    def __init__(self, clock: Clock, replicas: dict[ReplicaId, Replica], forks: Forks) -> None:
        self._clock, self._replicas, self._forks = clock, replicas, forks
        self._calls: dict[int, dict[int, EarlyCall]] = {}  # By trajectory and turn.
        self._next_id = _FIRST_REQUEST_ID

    def after_start(self, request: TurnRequest) -> None:
        """Schedule the next turn early if it is another agent's first LLM call and overlaps `request`."""
        self._schedule(request, request.turn + 1, 0)

    def after_end(self, request: TurnRequest, failure: FailureKind | None) -> None:
        """Record the end of an LLM call, and schedule the same agent's next call if it overlaps another agent's."""
        episode = request.episode
        call = self._calls.get(episode.trajectory_id, {}).get(request.turn)
        is_news = True
        if call is not None and call.request is request:
            is_news, call.has_ended, call.failure = not call.has_ended, True, failure
            # The controller's turn lasts only from its submission.
            for name in ("submitted_t", "started_t", "first_token_t", "end_t"):
                setattr(request, name, max(getattr(request, name), call.taken_t))
        if is_news and failure is None and not request.is_limited:
            for turn in range(request.turn + 1, episode.num_turns):
                self._schedule(request, turn, turn - request.turn)
        if episode.dropped or (request.turn + 1 == episode.num_turns and request.action_id != NO_ACTION):
            self._calls.pop(episode.trajectory_id, None)

    def take(self, episode: Episode, turn: int) -> EarlyCall | None:
        """Claim the LLM call that was sent early for a turn that the controller submits, or return None."""
        episode.num_submitted = turn + 1
        call = self._calls.get(episode.trajectory_id, {}).get(turn)
        if call is None or call.taken_t >= 0:
            return None
        call.taken_t = self._clock.now
        return call

    def abort(self, episode: Episode) -> None:
        """Abort an episode's early LLM calls. Each reports its tokens when the controller submits its turn."""
        for call in list(self._calls.get(episode.trajectory_id, {}).values()):
            if not call.has_ended:
                call.engine.abort(call.request)

    def _schedule(self, after: TurnRequest, turn: int, turns_back: int) -> None:
        episode, columns = after.episode, after.episode.columns
        row = episode.row + turn
        if (
            turn < episode.num_turns
            and columns.turns_back[row] == turns_back
            and not isnan(columns.overlap_s[row])
        ):
            send = partial(self._send, episode, turn, after.replica_id, after.priority)
            self._clock.call_later(to_ticks(columns.overlap_s[row]), send)

    def _send(self, episode: Episode, turn: int, replica_id: ReplicaId, priority: int) -> None:
        replica, row = self._replicas[replica_id], episode.row + turn
        is_late = turn < episode.num_submitted or turn in self._calls.get(episode.trajectory_id, {})
        if episode.dropped or is_late or replica.engine is None:
            return
        columns, spec = episode.columns, replica.plan.spec
        if columns.prompt_tokens[row] + columns.output_tokens[row] > spec.max_model_len:
            return
        current = episode.path
        self._forks.enter_turn(episode, turn, spec.block_size)
        path = episode.path if replica.plan.cost.ranks == 1 else replica.path_on_rank(episode)
        episode.path = current
        self._next_id += 1
        request = TurnRequest(
            self._next_id, columns.prompt_tokens[row], columns.output_tokens[row], path, priority
        )
        request.action_id, request.is_limited = NO_ACTION, False
        request.episode, request.turn, request.replica_id = episode, turn, replica_id
        self._calls.setdefault(episode.trajectory_id, {})[turn] = EarlyCall(request, replica.engine)
        replica.engine.submit(request)
        self.after_start(request)
