"""Generates one request's part of a turn on an engine. Training and evaluation both use it."""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from executor.engines.attempts import AttemptCut, Attempts
from executor.engines.command import has_logits_processors
from executor.engines.errors import (
    EngineError,
    EngineTimeout,
    EngineUnreachable,
    PromptTooLong,
    RequestRefused,
)
from executor.engines.http.client import EngineClient
from executor.engines.http.wire import GenerateRequest, GenerateResult, inexact_settings_of
from executor.engines.turns import NO_VERSION, Turn, TurnStore
from executor.tasks.episodes import TurnPrompt
from libra.config.executor.engines import EnginesConfig
from libra.core.actions import SubmitTurn
from libra.core.continuation import ENDED, PAUSED, Continuation
from libra.core.ids import ActionId, FailureKind


class Interrupted(NamedTuple):
    """A request that left its turn incomplete. If it is `ABORTED`, the turn goes on from `kept_part`."""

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
    """Opens the requests of turns, and runs each to the turn's end or to an interruption.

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

        A failed request waits for its engine's health check, and the loss of the replica cancels the caller.

        Args:
            is_last_try: Returns whether a failure would cost the episode.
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
    """Return the output of an interrupted request that its retry can reuse.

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
