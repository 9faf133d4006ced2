"""Sends, awaits and aborts turns, as background tasks whose exceptions reach the driver.

Each turn ends with exactly one event, after its tokens are stored. A failed turn waits until its engine has been
judged, so the loss of the replica is reported first.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from executor.engines._attempts import AttemptCut
from executor.engines._group_drafts.exchange import DraftExchange, request_suffix
from executor.engines._http.wire import GenerateRequest, GenerateResult, inexact_settings_of
from executor.engines.command import has_logits_processors
from executor.engines.errors import (
    EngineError,
    EngineTimeout,
    EngineUnreachable,
    PromptTooLong,
    RequestRefused,
)
from executor.engines.lives import Life
from executor.engines.replica import RealReplica
from executor.engines.turns import Turn, TurnStore
from executor.tasks.episodes import TurnPrompt
from libra.config._executor.engines import EnginesConfig
from libra.core import actions as act
from libra.core._continuation import ENDED, PAUSED, Continuation
from libra.core.ids import ActionId, FailureKind, TrajectoryId
from libra.core.ports import Emit, turn_unserved


class Tasks:
    """fail: called with the exception of a task that raised one."""

    def __init__(self, fail: Callable[[BaseException], None]) -> None:
        self._fail = fail
        self._tasks: set[asyncio.Task[Any]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        """Run it beside the others."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def cancel(self, but: Collection["asyncio.Task[Any]"] = ()) -> None:
        """Cancel all others than the caller's own and those named."""
        current = asyncio.current_task()
        for task in list(self._tasks):
            if task is not current and task not in but:
                task.cancel()

    async def all_ended(self) -> None:
        """Wait for all but the caller's own."""
        current = asyncio.current_task()
        await asyncio.gather(*(task for task in self._tasks if task is not current), return_exceptions=True)

    def _done(self, task: "asyncio.Task[Any]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error)


_ABORT_PATIENCE_S: Final = (0.2, 1.0, 3.0)
"""An abort that overtakes its own request has no effect, so it is repeated; then the connection is closed."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What the engines' port is given by the driver.

    now: seconds since the start of the run. note: gets a line for the person who watches, such as why a replica was
    lost. is_last_try: whether the recovery policy would drop this trajectory if its turn failed now.
    """

    now: Callable[[], float]
    emit: Emit
    note: Callable[[str], None]
    is_last_try: Callable[[TrajectoryId], bool] = lambda trajectory_id: False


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


class TurnServer:
    """after_end: called when a turn has ended and been told of. drafts: None without group drafts.

    last_error: the engine's error in the last turn that has failed.
    """

    def __init__(
        self,
        store: TurnStore,
        around: Surroundings,
        tasks: Tasks,
        *,
        config: EnginesConfig,
        by_priority: bool,
        after_end: Callable[[Life], None],
        drafts: DraftExchange | None = None,
    ) -> None:
        self.last_error = ""
        self._num_breaks = 0
        self._is_last_try = around.is_last_try
        self._drafts = drafts
        self._turns = store
        self._now = around.now
        self._emit = around.emit
        self._note = around.note
        self._tasks = tasks
        self._by_priority = by_priority
        self._parses_calls = bool(config.tool_call_parser)
        self._failed_parsers: set[str] = set()
        self._inexact_flags = ["--logits-processors"] if has_logits_processors(config) else []
        self._has_noted_whole = False
        self._after_end = after_end
        self._by_action: dict[ActionId, tuple[Life, Turn]] = {}

    def submit(self, life: Life, action_id: ActionId, action: act.SubmitTurn) -> None:
        """See `RolloutEngines`."""
        replica, now_s = life.replica, self._now()
        if replica is None:  # it died while the action was under way
            self._emit(turn_unserved(action_id, action, FailureKind.REPLICA_LOST, now_s, now_s))
            return
        prompt = self._turns.prompt_of(action.trajectory_id)
        if len(prompt.token_ids) + prompt.max_tokens > life.max_model_len:
            self._emit(turn_unserved(action_id, action, FailureKind.PROMPT_TOO_LONG, now_s, now_s))
            return
        request_id = f"{action.trajectory_id}.{action.turn}.{action_id}"
        if self._drafts is not None:
            request_id += request_suffix(prompt)
        request = request_for(prompt, request_id, action.priority if self._by_priority else 0)
        stays_whole = self._stays_whole(request)
        is_limited = 0 < action.max_tokens < prompt.max_tokens and not stays_whole
        if is_limited:
            request = replace(request, max_tokens=action.max_tokens)
        if (rank := life.ranks.enter(action.trajectory_id)) is not None:
            request = replace(request, dp_rank=rank)
        generation = replica.client.open(request)
        turn = Turn(action_id, action, len(prompt.token_ids), generation, replica.version, now_s)
        turn.is_limited, turn.stays_whole = is_limited, stays_whole
        if life.paused_for is not None:
            turn.note_load(life.paused_for, recomputed=False)
        turn.continuation = Continuation(
            prompt.token_ids,
            prompt.num_generated,
            prompt.stop_token_ids,
            prompt.stop,
            self._turns.engine_text,
            prompt.is_quoted,
        )
        if turn.continuation.reach_tokens and prompt.routed_experts_from is None:  # An abort may lose those.
            generation.on_data = partial(self._watch_for_split_stop, replica, turn)
        life.turns[action_id] = turn
        life.slots.enter(action_id, request.priority, now_s)
        self._by_action[action_id] = life, turn
        if self._drafts is not None:
            self._drafts.begin(life, replica, turn, prompt)
        turn.task = self._tasks.spawn(self._run(life, replica, turn))

    def _stays_whole(self, request: GenerateRequest) -> bool:
        names = self._inexact_flags + inexact_settings_of(request)
        if names and not self._has_noted_whole:
            self._has_noted_whole = True
            self._note(
                f"warning: a turn cannot be continued exactly with {', '.join(names)}, so turns are not split "
                "into chunks, and one that is aborted or lost starts again"
            )
        return bool(names)

    def _watch_for_split_stop(self, replica: RealReplica, turn: Turn) -> None:
        """Free the engine of a request that runs on after a stop string of which it has seen only the end."""
        count = turn.continuation.split_stop(turn.generation.token_ids_from(0))
        if count is not None:
            turn.generation.on_data = None
        if count:
            self._tasks.spawn(_ask_to_abort(replica, turn))

    def abort(self, action: act.AbortTurn) -> None:
        """See `RolloutEngines`. A turn that has ended already is left alone."""
        life, turn = self._by_action.get(action.submit_id, (None, None))
        if life is not None and turn is not None and life.replica is not None and not turn.aborting:
            turn.aborting = True
            self._tasks.spawn(self._abort(life, life.replica, turn))

    async def _run(self, life: Life, replica: RealReplica, turn: Turn) -> None:
        """A turn to its end. Cancelled where somebody else has ended it."""
        try:
            result = await replica.attempts.run(turn.generation)
        except PromptTooLong:
            self._end_badly(life, turn, FailureKind.PROMPT_TOO_LONG)
        except AttemptCut:  # A turn that stays whole starts again, and would be cut for ever.
            self._end_badly(life, turn, FailureKind.TIMEOUT if turn.stays_whole else FailureKind.ABORTED)
        except EngineError as error:
            await self._after_error(life, replica, turn, error)
        else:
            result = turn.settled(result)
            if (kind := _failure_of(turn, result)) is FailureKind.ENGINE_ERROR:
                error = EngineError(f"{replica.client.base_url}: a turn ended with {result.finish_reason}")
                await self._after_error(life, replica, turn, error)
                return
            if kind:
                self._end_badly(life, turn, kind)
                return
            if self._parses_calls:
                result = await self._with_call(replica, turn, result)
            started_s = self._forget(life, turn)
            if self._drafts is not None:
                self._drafts.end(turn, result.token_ids)
            trajectory_id, number = turn.action.trajectory_id, turn.action.turn
            outcome = self._turns.on_turn_end(trajectory_id, number, result)
            self._emit(turn.finished_event(result, outcome, started_s))
            self._turns.after_turn(trajectory_id, number)
            self._after_end(life)

    async def _after_error(self, life: Life, replica: RealReplica, turn: Turn, error: EngineError) -> None:
        """Judge the engine, and end the attempt. One that has brought tokens is no failure of its trajectory."""
        self.last_error, trajectory_id = str(error), turn.action.trajectory_id
        has_advanced = bool(_kept_part(turn).token_ids)
        is_last_try = not has_advanced and self._is_last_try(trajectory_id)
        is_cleared = await replica.attempts.judge(turn.generation, str(error), is_last_try=is_last_try)
        if has_advanced:
            self._num_breaks += 1
            if self._num_breaks.bit_count() == 1:
                self._note(f"warning: a turn broke off and continues ({self._num_breaks} so far): {error}")
        elif isinstance(error, RequestRefused):
            self._note(f"{replica.name}: turn of trajectory {trajectory_id}: {error}")
        kind = FailureKind.TIMEOUT if isinstance(error, EngineTimeout) else FailureKind.ENGINE_ERROR
        self._end_badly(life, turn, FailureKind.ABORTED if has_advanced or is_cleared else kind)

    async def _with_call(self, replica: RealReplica, turn: Turn, result: GenerateResult) -> GenerateResult:
        """The result with the call that the engine finds in it. A parser that fails costs no turn."""
        request = self._turns.parse_request(turn.action.trajectory_id, result)
        if request is None:
            return result
        turn.parsing = True
        try:
            return replace(result, call=await replica.client.parse_call(request))
        except EngineError as error:
            if isinstance(error, EngineUnreachable):
                await replica.suspect()  # if it is lost, the turn ends on another one, which can parse it
            if replica.name not in self._failed_parsers:
                self._failed_parsers.add(replica.name)
                self._note(f"{replica.name}: calls are read from the text when its parser fails: {error}")
            return result

    async def _abort(self, life: Life, replica: RealReplica, turn: Turn) -> None:
        assert turn.task is not None
        for patience_s in _ABORT_PATIENCE_S:
            await _ask_to_abort(replica, turn)
            await asyncio.wait({turn.task}, timeout=patience_s)
            if turn.action_id not in life.turns:
                return
        turn.task.cancel()
        self._end_badly(life, turn, FailureKind.ABORTED)

    def _end_badly(self, life: Life, turn: Turn, kind: FailureKind) -> None:
        self._forget(life, turn)
        self._report_failure(turn, kind)
        self._after_end(life)

    def take_down(self, turns: list[Turn], kind: FailureKind) -> None:
        """Their replica is down: end them, in this order."""
        for turn in turns:
            del self._by_action[turn.action_id]
            if turn.task is not None:
                turn.task.cancel()
        for turn in turns:
            self._report_failure(turn, kind)

    def _report_failure(self, turn: Turn, kind: FailureKind) -> None:
        """Hand over what there is of it, then tell."""
        if self._drafts is not None:
            self._drafts.end(turn, turn.settled(turn.generation.so_far()).token_ids)
        result = _kept_part(turn)
        self._turns.on_turn_failed(turn.action.trajectory_id, turn.action.turn, result)
        self._emit(turn.failed_event(result, kind, self._now()))

    def _forget(self, life: Life, turn: Turn) -> float | None:
        """It has ended; when it left the engine's queue."""
        del life.turns[turn.action_id]
        del self._by_action[turn.action_id]
        life.ranks.leave(turn.generation.request.dp_rank)
        return life.slots.leave(turn.action_id, self._now())


def _kept_part(turn: Turn) -> GenerateResult:
    """Return the part of an unfinished attempt after which the next one continues."""
    result = turn.settled(turn.generation.so_far())
    if turn.stays_whole:
        return replace(result.first_tokens(0, "broken"), routed_experts=None)
    # The next attempt must not go on after the turn's last token.
    return result.without_last_token() if result.finish_reason in ENDED else result


async def _ask_to_abort(replica: RealReplica, turn: Turn) -> None:
    with contextlib.suppress(EngineError):  # Its limit ends it too, as does closing the connection.
        await replica.client.abort(turn.generation.request.request_id)


def _failure_of(turn: Turn, result: GenerateResult) -> FailureKind | None:
    """Return why a turn whose request has ended is not complete, or None if it is. result: a settled one."""
    reason = result.finish_reason
    lacks_experts = turn.generation.request.routed_experts_from is not None and result.routed_experts is None
    if reason not in (PAUSED, "abort", "error", "broken") and not lacks_experts:
        return None
    # vLLM 0.26 sends no last message for a turn that is aborted without a new token.
    is_error = reason == "error" or (reason == "broken" and not turn.aborting)
    return FailureKind.ENGINE_ERROR if is_error else FailureKind.ABORTED
