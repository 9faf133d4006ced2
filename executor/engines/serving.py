"""Background tasks that send, await and abort turns, and pass their exceptions to the driver.

Each turn ends with exactly one event, after its tokens are stored. A failed turn waits for its engine's
health check, so that a replica loss is reported first.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from executor.engines.errors import (
    EngineError,
)
from executor.engines.generating import Interrupted, TurnRunner, kept_part
from executor.engines.group_drafts.exchange import DraftExchange, request_suffix
from executor.engines.replica import RealReplica
from executor.engines.replica_state import ReplicaState
from executor.engines.turns import Turn, TurnStore
from libra.config.executor.engines import EnginesConfig
from libra.core import actions as act
from libra.core.ids import ActionId, FailureKind, TrajectoryId
from libra.core.ports import Emit, turn_unserved


class Tasks:
    """A set of background asyncio tasks whose exceptions are passed to `fail`."""

    def __init__(self, fail: Callable[[BaseException], None]) -> None:
        self._fail = fail
        self._tasks: set[asyncio.Task[Any]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        """Start a coroutine as a tracked background task."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def cancel(self, but: Collection["asyncio.Task[Any]"] = ()) -> None:
        """Cancel all tasks except the current one and those in `but`."""
        current = asyncio.current_task()
        for task in list(self._tasks):
            if task is not current and task not in but:
                task.cancel()

    async def all_ended(self) -> None:
        """Wait for all tasks except the current one to finish."""
        current = asyncio.current_task()
        await asyncio.gather(*(task for task in self._tasks if task is not current), return_exceptions=True)

    def _done(self, task: "asyncio.Task[Any]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error)


_ABORT_WAITS_S: Final = (0.2, 1.0, 3.0)
"""The waits after each abort attempt, before the connection is closed. Aborts are repeated because one that
arrives before its request has no effect.
"""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The callbacks that the driver provides to the rollout engines.

    Attributes:
        now: Returns seconds since the start of the run.
        note: Logs a line for the user, such as why a replica was lost.
        is_last_try: Returns whether the recovery policy would drop a trajectory if its turn failed now.
    """

    now: Callable[[], float]
    emit: Emit
    note: Callable[[str], None]
    is_last_try: Callable[[TrajectoryId], bool] = lambda trajectory_id: False


class TurnServer:
    """Sends turns to engines, stores their tokens and emits their completion or failure events.

    Args:
        after_end: Called after a turn's final event is emitted.
        drafts: Shares tokens between rollouts of the same prompt for speculative decoding, or None if
            disabled.
    """

    def __init__(
        self,
        store: TurnStore,
        around: Surroundings,
        tasks: Tasks,
        *,
        config: EnginesConfig,
        by_priority: bool,
        after_end: Callable[[ReplicaState], None],
        drafts: DraftExchange | None = None,
    ) -> None:
        self.runner = TurnRunner(config, around.note)
        self._is_last_try = around.is_last_try
        self._drafts = drafts
        self._turns = store
        self._now = around.now
        self._emit = around.emit
        self._tasks = tasks
        self._by_priority = by_priority
        self._after_end = after_end
        self._by_action: dict[ActionId, tuple[ReplicaState, Turn]] = {}

    def submit(self, state: ReplicaState, action_id: ActionId, action: act.SubmitTurn) -> None:
        """Send a turn to the replica in the background, then emit `TurnFinished` or `TurnFailed`."""
        replica, now_s = state.replica, self._now()
        if replica is None:  # The replica died while the action was in flight.
            self._emit(turn_unserved(action_id, action, FailureKind.REPLICA_LOST, now_s, now_s))
            return
        prompt = self._turns.prompt_of(action.trajectory_id)
        if len(prompt.token_ids) + prompt.max_tokens > state.max_model_len:
            self._emit(turn_unserved(action_id, action, FailureKind.PROMPT_TOO_LONG, now_s, now_s))
            return
        request_id = f"{action.trajectory_id}.{action.turn}.{action_id}"
        if self._drafts is not None:
            request_id += request_suffix(prompt)
        sent = action if self._by_priority else replace(action, priority=0)
        rank = state.ranks.enter(action.trajectory_id)
        turn = self.runner.open(self._turns, replica.client, action_id, sent, prompt, request_id, rank)
        turn.version, turn.submitted_s = replica.version, now_s
        if state.paused_for is not None:
            turn.note_load(state.paused_for, recomputed=False)
        # Do not abort a request for routed experts early, because they could be lost.
        if turn.continuation.reach_tokens and prompt.routed_experts_from is None:
            turn.generation.on_data = partial(self._watch_for_split_stop, replica, turn)
        state.turns[action_id] = turn
        state.slots.enter(action_id, sent.priority, now_s)
        self._by_action[action_id] = state, turn
        if self._drafts is not None:
            self._drafts.begin(state, replica, turn, prompt)
        turn.task = self._tasks.spawn(self._run(state, replica, turn))

    def _watch_for_split_stop(self, replica: RealReplica, turn: Turn) -> None:
        """Abort a resumed turn's request once it completes a stop string begun before the interruption.

        The engine searches only the current request's output, so it would miss the string and keep
        generating. The abort frees the engine for other turns.
        """
        count = turn.continuation.split_stop(turn.generation.token_ids_from(0))
        if count is not None:
            turn.generation.on_data = None
        if count:
            self._tasks.spawn(_send_abort(replica, turn))

    def abort(self, action: act.AbortTurn) -> None:
        """Abort a turn, unless it has already ended."""
        state, turn = self._by_action.get(action.submit_id, (None, None))
        if state is not None and turn is not None and state.replica is not None and not turn.aborting:
            turn.aborting = True
            self._tasks.spawn(self._abort(state, state.replica, turn))

    async def _run(self, state: ReplicaState, replica: RealReplica, turn: Turn) -> None:
        """Run a turn's request, then emit `TurnFinished` or `TurnFailed`.

        Losing the replica or forcing an abort cancels this task.
        """
        trajectory_id, number = turn.action.trajectory_id, turn.action.turn
        is_last_try = partial(self._is_last_try, trajectory_id)
        result = await self.runner.generate(self._turns, replica.client, replica.attempts, turn, is_last_try)
        if isinstance(result, Interrupted):
            self._fail_turn(state, turn, result.kind)
            return
        started_s = self._untrack_turn(state, turn)
        if self._drafts is not None:
            self._drafts.end(turn, result.token_ids)
        outcome = self._turns.on_turn_end(trajectory_id, number, result)
        self._emit(turn.finished_event(result, outcome, started_s))
        self._turns.after_turn(trajectory_id, number)
        self._after_end(state)

    async def _abort(self, state: ReplicaState, replica: RealReplica, turn: Turn) -> None:
        assert turn.task is not None
        for wait_s in _ABORT_WAITS_S:
            await _send_abort(replica, turn)
            await asyncio.wait({turn.task}, timeout=wait_s)
            if turn.action_id not in state.turns:
                return
        turn.task.cancel()
        self._fail_turn(state, turn, FailureKind.ABORTED)

    def _fail_turn(self, state: ReplicaState, turn: Turn, kind: FailureKind) -> None:
        self._untrack_turn(state, turn)
        self._report_failure(turn, kind)
        self._after_end(state)

    def take_down(self, turns: list[Turn], kind: FailureKind) -> None:
        """Cancel the turns of a replica that is down, and report them as failed in the given order."""
        for turn in turns:
            del self._by_action[turn.action_id]
            if turn.task is not None:
                turn.task.cancel()
        for turn in turns:
            self._report_failure(turn, kind)

    def _report_failure(self, turn: Turn, kind: FailureKind) -> None:
        """Store a turn's partial output, then emit `TurnFailed`."""
        if self._drafts is not None:
            self._drafts.end(turn, turn.settled(turn.generation.so_far()).token_ids)
        result = kept_part(turn)
        self._turns.on_turn_failed(turn.action.trajectory_id, turn.action.turn, result)
        self._emit(turn.failed_event(result, kind, self._now()))

    def _untrack_turn(self, state: ReplicaState, turn: Turn) -> float | None:
        """Stop tracking an ended turn, and return the estimated time at which it left the engine's queue."""
        del state.turns[turn.action_id]
        del self._by_action[turn.action_id]
        state.ranks.leave(turn.generation.request.dp_rank)
        return state.slots.leave(turn.action_id, self._now())


async def _send_abort(replica: RealReplica, turn: Turn) -> None:
    # The request also ends at its limit, or when the connection closes.
    with contextlib.suppress(EngineError):
        await replica.client.abort(turn.generation.request.request_id)
