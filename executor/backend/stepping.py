"""The calls into an environment's code: start an episode, act on a turn, and replay an episode's turns.

Exceptions and bad return values come back as a `Failure`. A cancellation of the calling task is re-raised.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Any, Final, NamedTuple, TypeAlias

from executor.backend.group_rewards import group_input_of, reward_report
from executor.backend.outages import now_s
from executor.engines.turns import TurnOutcome
from executor.tasks.environments.base import (
    End,
    Environment,
    Observation,
    StepOutcome,
    TakesParsedCalls,
    ToolCall,
    call_tool,
)
from executor.tasks.environments.deadline import call_in_time
from executor.tasks.environments.failures import UNREPEATABLE, at_limit, failure_of, is_quoted
from executor.tasks.environments.faults import unparsed_text
from executor.tasks.environments.lifetime import DeferredReset, OpenEpisodes, checked, reset_in_time
from executor.tasks.environments.playback import Playback
from executor.tasks.episodes import Episode, EpisodeStore, Turn
from executor.tasks.outcomes import REWARD, START, TOOL, TURN, Cause, Failure, Report
from executor.tasks.prompts.actions import ActionReader
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.prompts.oversized import is_oversized, least_tokens, texts_of
from executor.tasks.prompts.written_calls import has_malformed_call
from executor.tasks.rewards.groups import GroupEnd
from executor.tasks.tools.queueing import SlotWaits
from executor.tasks.tools.result import CallFailed, ToolResult
from libra.config.executor.overlong import is_side_call
from libra.core.ids import REQUEUE_ID_STEP, Ending, NextStep, ToolStatus
from libra.core.streams import stream

_MIN_ROOM_TOKENS: Final = 1
"""The minimum number of free context tokens required to start a turn."""


class NextTurn(NamedTuple):
    """The tool call that ran between two turns of an episode, and the prompt that it produced.

    Attributes:
        prompt: The next turn's input, for `Stepper.begin_turn`.
        waited_s: The part of `latency_s` that was spent queued behind a concurrency limit.
    """

    tool_name: str
    status: ToolStatus
    prompt: Any
    latency_s: float
    waited_s: float = 0.0


Result: TypeAlias = NextTurn | Report | Failure
"""What follows a turn."""


@dataclass
class Stepper:
    """Calls an environment's `reset`, `step`, tools and rewards for each episode, and tokenizes the observations.

    Attributes:
        step_timeout_s: The timeout for each synchronous call.
        shares_problems: Whether a group's episodes share a random seed for `reset`.
    """

    environment: Environment
    tokens: ChatTokens
    store: EpisodeStore
    open_episodes: OpenEpisodes
    seed: int
    tool_timeout_s: float
    score_timeout_s: float
    step_timeout_s: float
    shares_problems: bool = True

    def open(self, episode: Episode) -> None:
        """Reset a new episode's environment and tokenize its first prompt.

        `launch` awaits an asynchronous `reset`, and reports a failed one.
        """
        if self.shares_problems:  # A group keeps its id when it is requeued or resumed.
            rng = stream(self.seed, "environment.group", int(episode.group_id))
        else:
            rng = stream(self.seed, "environment.episode", int(episode.trajectory_id))
        try:
            if isinstance(self.environment, Playback):
                draw = episode.trajectory_id // REQUEUE_ID_STEP
                state = self.environment.reset(episode.task, rng, episode.sample_index, draw)
            else:
                state = self._call(episode, "reset", self.environment.reset, episode.task, rng)
            if inspect.isawaitable(state):
                episode.state = DeferredReset(state)
                self.open_episodes.add(episode, episode.state)
            else:
                self._begin(episode, state)
        except BaseException as error:
            episode.state = failure_of(error, START)

    async def launch(self, episode: Episode) -> Failure | None:
        """Await the environment's `reset` if it is asynchronous, then start the episode's sandbox."""
        if isinstance(episode.state, Failure):
            return episode.state
        try:
            if isinstance(episode.state, DeferredReset):
                pending, on_late = episode.state.take(), self.open_episodes.discard
                self._begin(episode, await reset_in_time(pending, self.tool_timeout_s, on_late=on_late))
            if start := getattr(episode.state, "start_sandbox", None):
                started = self._call(episode, "start_sandbox", start)
                if inspect.isawaitable(started):
                    await reset_in_time(started, self.tool_timeout_s, "start_sandbox")
        except BaseException as error:
            return failure_of(error, START)
        return None

    def step(self, episode: Episode, cached_tokens: int) -> tuple[TurnOutcome, Any]:
        """Pass the latest turn to the environment. Return its outcome, and the action that `follow` then runs."""
        action = self._step(episode, episode.turns[-1])
        if isinstance(action, ToolCall):
            return TurnOutcome(NextStep.TOOL, action.name), action
        return TurnOutcome(NextStep.END if isinstance(action, End) else NextStep.UNKNOWN), action

    async def follow(
        self, episode: Episode, action: Any, on_result: Callable[[ToolResult], None] = lambda result: None
    ) -> Result:
        """Carry out the `action` from `step`: run its tool call, or compute the reward if the episode ends.

        Args:
            on_result: Called with the tool's result before the environment sees it.
        """
        waited_s = 0.0
        if isinstance(action, ToolCall):
            name, began_s = action.name, now_s()
            with SlotWaits() as waits:
                result = await self._run_tool(episode, action)
            if isinstance(result, Failure):
                return result
            on_result(result)
            latency_s = now_s() - began_s
            # A user's tool may report time spent in its own queue.
            waited_s = min(max(waits.seconds, result.waited_s), latency_s)
            if isinstance(action := self.next_prompt(episode, result), list):
                return NextTurn(name, result.status, action, latency_s, waited_s)
        return action if isinstance(action, Failure) else await self.score(episode, action, waited_s)

    def begin_turn(self, episode: Episode, prompt: Any) -> int:
        """Append a `NextTurn`'s prompt to start the episode's next turn, and return the number of tokens added."""
        episode.extend_prompt(prompt)
        return len(prompt)

    async def replay(self, episode: Episode, twin: Episode) -> tuple[Result, bool]:
        """Start `twin`, a new episode of the same task, and replay the turns of `episode` in it without the model.

        A tool call whose error the model saw is not made again.

        Returns:
            The last turn's result (a next turn, report or failure), and whether `twin` took the same course: it
            began with the same prompt, and its tool calls had the same statuses.
        """
        self.open(twin)
        if failure := await self.launch(twin):
            return failure, True
        is_same = twin.tokens == episode.tokens[: episode.turns[0].start]
        twin.sequence, twin.turn_start, twin.turns = episode.sequence, episode.turn_start, episode.turns
        for number, turn in enumerate(episode.turns[:-1]):
            action = _unless_failed(self._step(twin, turn), episode, number)
            result = await self._run_tool(twin, action) if isinstance(action, ToolCall) else action
            seen = self._seen(twin, result) if isinstance(result, ToolResult) else result
            if not isinstance(seen, Observation):
                return seen if isinstance(seen, Failure) else UNREPEATABLE, is_same
        last = _unless_failed(self._step(twin, episode.turns[-1]), episode, len(episode.turns) - 1)
        outcome = await self.follow(twin, last)
        return outcome, is_same and _has_same_results(twin, episode)

    async def score(self, episode: Episode, end: End, waited_s: float = 0.0) -> Report | Failure:
        """Compute the episode's reward, except for any part that needs its whole group."""
        report = self.report(episode, end.reason)
        try:
            with SlotWaits() as waits:
                own = end.own if isinstance(end, GroupEnd) else end
                reward = None if own is None else await own.final_reward(self.score_timeout_s)
            found = report if reward is None else reward_report(report, reward)
            if isinstance(found, Report) and isinstance(end, GroupEnd):
                found = replace(report, group_input=group_input_of(episode, end, reward, self.tokens))
        except BaseException as error:
            return self.failure(episode, error, REWARD)
        return found if isinstance(found, Failure) else replace(found, waited_s=waited_s + waits.seconds)

    def report(self, episode: Episode, reason: str = "") -> Report:
        """Return why an episode ended and which length limits it hit, as a `Report` without a reward or failure."""
        full = Ending.CONTEXT if episode.sequence.out_of_context else ""
        return Report(reason=reason, full=full, cut_off_by=episode.turns[-1].cut_off_by)

    def failure(self, episode: Episode, error: BaseException, stage: str) -> Failure:
        """Convert an exception after the latest turn to a `Failure`, with any limit that the model had hit."""
        failure, last = failure_of(error, stage), episode.turns[-1]
        is_short_on_purpose = is_side_call(self.environment.turn_rules.max_tokens, [0])
        return at_limit(
            failure,
            full=self.report(episode).full,
            is_cut_off=last.finish_reason == "length" and not is_short_on_purpose,
            is_unparsable=has_malformed_call(last.text) or is_quoted(unparsed_text(error), last.text),
        )

    def _call(self, episode: Episode, name: str, function: Callable[..., Any], *arguments: Any) -> Any:
        task = getattr(episode.task, "prompt_id", "?")
        what = f"{name} of trajectory {episode.trajectory_id} (task {task})"
        return call_in_time(what, self.step_timeout_s, function, *arguments)

    def _begin(self, episode: Episode, state: Any) -> None:
        episode.state = state
        self.open_episodes.add(episode, state)
        prompt: Observation = checked(state.first_prompt, (Observation,), "first_prompt")
        if is_oversized(prompt, self.store.max_model_len):
            # Fill the context, so that the prompt is skipped as too long.
            episode.extend_prompt([0] * self.store.max_model_len)
            return
        if not (token_ids := self.tokens.first_prompt(prompt)):
            raise CallFailed("first_prompt is empty")
        episode.extend_prompt(token_ids)
        if prompt.tools and isinstance(state, TakesParsedCalls):
            episode.settings = replace(episode.settings, parsed_tools=prompt.tools)

    def _step(self, episode: Episode, turn: Turn) -> StepOutcome | Failure:
        state = episode.state
        if isinstance(state, ActionReader):
            state.is_cut_off = bool(turn.cut_off_by)
        try:
            if turn.parsed is None:
                outcome = self._call(episode, "step", episode.state.step, turn.text, turn.token_ids)
            else:
                outcome = self._call(episode, "step", episode.state.step_parsed, turn.text, turn.parsed)
            return _checked_outcome(outcome)
        except BaseException as error:
            return self.failure(episode, error, TURN)

    async def _run_tool(self, episode: Episode, call: ToolCall) -> ToolResult | Failure:
        try:
            result = checked(
                await call_tool(call, self.tool_timeout_s), (ToolResult,), f"the tool {call.name}"
            )
            waited_s = float(result.waited_s) if result.waited_s > 0 else 0.0
            result = replace(result, status=ToolStatus(result.status), waited_s=waited_s)
        except BaseException as error:
            return self.failure(episode, error, tool_stage(call.name))
        episode.tool_results.append(result if result.error else replace(result, payload="", parts=()))
        return result

    def _seen(self, episode: Episode, result: ToolResult) -> Observation | End | Failure:
        try:
            seen = self._call(episode, "observe", episode.state.observe, result)
            return checked(seen, (Observation, End), "observe")
        except BaseException as error:
            return self.failure(episode, error, TURN)

    def next_prompt(self, episode: Episode, result: ToolResult) -> list[int] | End | Failure:
        """Convert a tool result into the next turn's tokens, or return an `End` or `Failure` if the episode ends."""
        if episode.trajectory_id not in self.store and episode.report is None:
            return UNREPEATABLE  # It was dropped and closed, but the tool ignored the cancellation.
        if not isinstance(seen := self._seen(episode, result), Observation):
            return seen
        longest = self.store.max_model_len - _MIN_ROOM_TOKENS
        room = min(longest, self.environment.turn_rules.max_prompt_tokens or longest) - len(episode.tokens)
        try:
            if least_tokens(texts_of(seen), self.tokens, self.store.max_model_len) <= room:
                called = self.tokens.called_tools(episode.turns[-1].token_ids)
                if len(payload := self.tokens.next_prompt(seen, episode.tokens, called)) <= room:
                    return payload
            episode.sequence.out_of_context = True
            return self._end_with_full_context(episode)
        except BaseException as error:
            return self.failure(episode, error, TURN)

    def _end_with_full_context(self, episode: Episode) -> End | Failure:
        if hasattr(episode.state, "on_context_full"):
            end = self._call(episode, "on_context_full", episode.state.on_context_full)
            return checked(end, (End,), "on_context_full")
        if isinstance(end := _checked_outcome(self._call(episode, "step", episode.state.step, "", ())), End):
            return end
        return Failure(
            "a tool's result does not fit into the context", cause=Cause.MODEL, limit=Ending.CONTEXT.value
        )


def tool_stage(name: str) -> str:
    """Return the `Failure.stage` of a tool's calls."""
    return f"{TOOL}{name}"


def _unless_failed(action: StepOutcome | Failure, episode: Episode, number: int) -> StepOutcome | Failure:
    """Return a replay's action, or one that repeats the error which the episode's call of that turn got."""
    earlier = episode.tool_results[number] if number < len(episode.tool_results) else None
    if not isinstance(action, ToolCall) or earlier is None or earlier.error is None:
        return action

    async def repeat() -> ToolResult:
        return earlier

    return ToolCall(action.name, repeat)


def _has_same_results(twin: Episode, episode: Episode) -> bool:
    """Return whether a replay's tool calls had the original's statuses. Any further call must have had no error."""
    return all(
        replayed is None or (replayed.error is None if earlier is None else replayed.status is earlier.status)
        for replayed, earlier in zip_longest(twin.tool_results, episode.tool_results)
    )


def _checked_outcome(value: Any) -> StepOutcome:
    """Validate the return value of an environment's `step`, or raise `CallFailed`.

    Tool names are sanitized, because the run record stores them.
    """
    outcome: StepOutcome = checked(value, (ToolCall, End), "step")
    if isinstance(outcome, ToolCall):
        name: str = checked(outcome.name, (str,), "a ToolCall's name")
        if not callable(outcome.call):
            if inspect.iscoroutine(outcome.call):
                outcome.call.close()
            raise CallFailed("a ToolCall's call must be a function; pass it without calling it")
        return ToolCall(name.encode(errors="replace").decode(), outcome.call)
    return outcome
