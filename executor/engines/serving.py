"""Runs generation turns on engines as background tasks: sends their requests, awaits them and aborts them.

Each turn ends with exactly one event, after its tokens are stored. After an engine error, it waits for the
engine's health check, so that a replica loss is reported first.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

from executor.engines.attempts import AttemptCut, Attempts
from executor.engines.command import has_logits_processors
from executor.engines.errors import (
    EngineError,
    EngineTimeout,
    EngineUnreachable,
    PromptTooLong,
    RequestRefused,
)
from executor.engines.group_drafts import DraftExchange, request_suffix
from executor.engines.http.client import EngineClient
from executor.engines.http.wire import GenerateRequest, GenerateResult, inexact_settings_of
from executor.engines.replica import RealReplica
from executor.engines.replica_state import ReplicaState
from executor.engines.turns import NO_VERSION, Turn, TurnStore
from executor.tasks.episodes import TurnPrompt
from libra.config.executor.block import EnginesConfig
from libra.core import actions as act
from libra.core.actions import SubmitTurn
from libra.core.continuation import ENDED, PAUSED, Continuation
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


class Interrupted(NamedTuple):
    """The reason why a request left its turn incomplete. After `ABORTED`, the turn resumes from its tokens so far."""

    kind: FailureKind
    message: str = ""


def request_for(prompt: TurnPrompt, request_id: str, priority: int = 0) -> GenerateRequest:
    """Build the engine request for one turn."""
    return GenerateRequest(
        request_id=request_id,
        token_ids=prompt.token_ids,
        max_tokens=prompt.max_tokens,
        temperature=prompt.temperature,
        top_p=prompt.top_p,
        top_k=prompt.top_k,
        seed=prompt.seed,
        priority=priority,
        stop_token_ids=prompt.stop_token_ids,
        allowed_token_ids=prompt.allowed_token_ids,
        stop=prompt.stop,
        ignore_eos=prompt.ignore_eos,
        routed_experts_from=prompt.routed_experts_from,
    )


class TurnRunner:
    """Builds each turn's generation request, and runs it until the turn completes or is interrupted.

    Args:
        note: Logs a line for the user.

    Attributes:
        last_error: The engine error from the most recent failed turn.
    """

    def __init__(self, config: EnginesConfig, note: Callable[[str], None] = lambda text: None) -> None:
        self.last_error = ""
        self._note = note
        self._num_breaks = 0
        self._parses_calls = bool(config.tool_call_parser)
        self._failed_parsers: set[str] = set()
        self._inexact_flags = ["--logits-processors"] if has_logits_processors(config) else []
        self._has_noted_whole = False

    def open(
        self,
        store: TurnStore,
        client: EngineClient,
        action_id: ActionId,
        action: SubmitTurn,
        prompt: TurnPrompt,
        request_id: str,
        dp_rank: int | None = None,
    ) -> Turn:
        """Build the request for the rest of a turn, without sending it."""
        request = replace(request_for(prompt, request_id, action.priority), dp_rank=dp_rank)
        stays_whole = self._cannot_resume(request)
        is_limited = 0 < action.max_tokens < prompt.max_tokens and not stays_whole
        if is_limited:
            request = replace(request, max_tokens=action.max_tokens)
        continuation = Continuation(
            prompt.token_ids,
            prompt.num_generated,
            prompt.stop_token_ids,
            prompt.stop,
            store.engine_text,
            prompt.is_quoted,
        )
        turn = Turn(action_id, action, len(prompt.token_ids), client.open(request), NO_VERSION, 0.0)
        turn.is_limited, turn.stays_whole, turn.continuation = is_limited, stays_whole, continuation
        return turn

    async def generate(
        self,
        store: TurnStore,
        client: EngineClient,
        attempts: Attempts,
        turn: Turn,
        is_last_try: Callable[[], bool],
    ) -> GenerateResult | Interrupted:
        """Run a turn's request, and return the turn's output with its parsed tool calls, or why it is incomplete.

        After an engine error, this waits for the engine's health check. The loss of the replica cancels the caller.

        Args:
            is_last_try: Returns whether one more failure would get the trajectory dropped.
        """
        try:
            result = turn.settled(await attempts.run(turn.generation))
            if (kind := _failure_of(turn, result)) is FailureKind.ENGINE_ERROR:
                raise EngineError(f"{client.base_url}: a turn ended with {result.finish_reason}")
        except PromptTooLong as error:
            return Interrupted(FailureKind.PROMPT_TOO_LONG, str(error))
        except AttemptCut as error:
            # A turn that cannot be resumed restarts from scratch, so it would time out forever.
            return Interrupted(FailureKind.TIMEOUT if turn.stays_whole else FailureKind.ABORTED, str(error))
        except EngineError as error:
            return await self._after_error(attempts, turn, error, is_last_try)
        if kind:
            return Interrupted(kind)
        return (
            await self._with_tool_call(store, client, attempts, turn, result)
            if self._parses_calls
            else result
        )

    def _cannot_resume(self, request: GenerateRequest) -> bool:
        names = self._inexact_flags + inexact_settings_of(request)
        if names and not self._has_noted_whole:
            self._has_noted_whole = True
            self._note(
                f"warning: a turn cannot be continued exactly with {', '.join(names)}, so turns are not split "
                "into chunks, and one that is aborted or lost starts again"
            )
        return bool(names)

    async def _after_error(
        self, attempts: Attempts, turn: Turn, error: EngineError, is_last_try: Callable[[], bool]
    ) -> Interrupted:
        """Check the engine's health after a request error.

        If the request produced usable tokens, the turn counts as aborted, which uses none of its retries.
        """
        self.last_error, has_advanced = str(error), bool(kept_part(turn).token_ids)
        is_last = not has_advanced and is_last_try()
        is_cleared = await attempts.judge(turn.generation, str(error), is_last_try=is_last)
        if has_advanced:
            self._num_breaks += 1
            if self._num_breaks.bit_count() == 1:
                self._note(f"warning: a turn broke off and continues ({self._num_breaks} so far): {error}")
        elif isinstance(error, RequestRefused):
            self._note(f"turn of trajectory {turn.action.trajectory_id}: {error}")
        kind = FailureKind.TIMEOUT if isinstance(error, EngineTimeout) else FailureKind.ENGINE_ERROR
        return Interrupted(FailureKind.ABORTED if has_advanced or is_cleared else kind, str(error))

    async def _with_tool_call(
        self, store: TurnStore, client: EngineClient, attempts: Attempts, turn: Turn, result: GenerateResult
    ) -> GenerateResult:
        """Add the tool call that the engine's parser finds to the result. A parser error does not fail the turn."""
        if (request := store.parse_request(turn.action.trajectory_id, result)) is None:
            return result
        turn.parsing = True
        try:
            return replace(result, call=await client.parse_call(request))
        except EngineError as error:
            if isinstance(error, EngineUnreachable):
                # If the replica is lost, the turn finishes on another replica, which can parse it.
                await attempts.suspect()
            if (name := client.base_url) not in self._failed_parsers:
                self._failed_parsers.add(name)
                self._note(f"{name}: calls are read from the text when its parser fails: {error}")
            return result


def kept_part(turn: Turn) -> GenerateResult:
    """Return the tokens of an interrupted turn that its next request can continue from.

    No tokens are kept if sampling cannot be resumed exactly.
    """
    result = turn.settled(turn.generation.so_far())
    if turn.stays_whole:
        return replace(result.first_tokens(0, "broken"), routed_experts=None)
    # Drop the final token, so that the retry does not generate past the end of the turn.
    return result.without_last_token() if result.finish_reason in ENDED else result


def _failure_of(turn: Turn, result: GenerateResult) -> FailureKind | None:
    """Return why a finished request left its turn incomplete, or None if the turn is complete.

    `result` must already be trimmed to the turn's end by `Turn.settled`.
    """
    reason = result.finish_reason
    lacks_experts = turn.generation.request.routed_experts_from is not None and result.routed_experts is None
    if reason not in (PAUSED, "abort", "error", "broken") and not lacks_experts:
        return None
    # vLLM 0.26 sends no final message for a request that is aborted without a new token.
    is_error = reason == "error" or (reason == "broken" and not turn.aborting)
    return FailureKind.ENGINE_ERROR if is_error else FailureKind.ABORTED
