"""Conversion of an external agent's model calls into episode turns and training sequences.

Model output becomes an assistant message with tool calls. Calls come from the inference engine's tool parser if the
run has one, and otherwise from the text (see `executor.tasks.prompts.written_calls`). A malformed call stays in the
message content. Validating a call's arguments is left to the agent.
"""

import copy
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, Final, NamedTuple

from executor.tasks.agents.environment import Agent
from executor.tasks.agents.history import History, Node, tool_outcome
from executor.tasks.agents.protocols import protocol
from executor.tasks.agents.protocols.protocol import (
    ApiError,
    ChatMessage,
    ChatRequest,
    ContextFull,
    decoded,
    with_system_joined,
)
from executor.tasks.agents.session import Call, Session
from executor.tasks.environments.base import Observation, ParsedCall
from executor.tasks.environments.failures import at_limit, cutting_limit, is_quoted
from executor.tasks.environments.faults import REFUSED
from executor.tasks.episodes import Episode, TokenSequence, Turn
from executor.tasks.outcomes import Failure
from executor.tasks.prompts.actions import ActionReader, action_end
from executor.tasks.prompts.chat import NO_CHAT, ChatTokens
from executor.tasks.prompts.oversized import least_tokens
from executor.tasks.prompts.tool_calls import INVALID
from executor.tasks.prompts.written_calls import has_malformed_call, written_calls
from libra.config.executor.overlong import is_side_call
from libra.core.errors import UserError

_MAX_NAME_CHARACTERS: Final = 64

_Tools = Sequence[Mapping[str, Any]]


class _Answered(NamedTuple):
    """An earlier model call's prompt and response, stored as the first `end` tokens of `sequence`."""

    sequence: TokenSequence
    end: int


@dataclass(slots=True)
class _Prompt:
    """The tokenized prompt of an agent's model call, and the response generated so far.

    Attributes:
        node: The message history node that the response will follow.
        earlier: The earlier call whose tokens begin the prompt, if any.
        added: The remaining prompt tokens.
        turns: The turn and parsed message of each response choice.
        response: The chat completion with those choices.
    """

    node: Node[_Answered]
    earlier: _Answered | None
    added: list[int]
    turns: list[tuple[Turn, ChatMessage]] = field(default_factory=list)
    response: dict[str, Any] = field(default_factory=dict)


class Conversation(ActionReader):
    """The state of an external agent's episode, which maps its model calls to turns.

    A call that requests `n` choices takes `n` turns. If a call's history begins with an earlier call's
    messages and response, their tokens are reused and only the new messages are tokenized. Any other call
    starts a new training sequence.

    Each sampled token is trained on once, in its original sequence, unless the agent never received it.
    """

    session: Session
    first_messages: list[dict[str, Any]]
    call: Call

    def __init__(self, agent: Agent, tokens: ChatTokens, max_model_len: int, temperature: float) -> None:
        self._agent, self._tokens = agent, tokens
        self._max_model_len, self._temperature = max_model_len, temperature
        self._history: History[_Answered] = History()
        self._overflowed: _Answered | None = None
        self._answered_s = 0.0

    def prepare(self, request: ChatRequest) -> _Prompt:
        """Tokenize the messages of a request that earlier calls do not cover, or raise `ApiError`."""
        for name in protocol.overridden(request.body, self._temperature):
            self._agent.note_overridden(name, request.body[name])
        variables, request = self._template_variables(request), with_system_joined(request, self._tokens)
        path = self._history.path((request.tools, variables), request.messages)
        known, earlier = _last_answered(path[:-1])
        before = earlier.end if earlier else 0
        try:
            self._reject_if_far_too_long(request, known, before)
            added = self._new_tokens(request, variables, known, earlier)
            self._reject_if_too_long(before + len(added))
        except ContextFull:
            self._overflowed = earlier
            raise
        return _Prompt(path[-1 - request.continues], earlier, added)

    def count(self, request: ChatRequest) -> int:
        """Return a request's prompt length in tokens without recording the request, or raise `ApiError`."""
        variables, request = self._template_variables(request), with_system_joined(request, self._tokens)
        path = self._history.known_path((request.tools, variables), request.messages[:-1])
        known, earlier = _last_answered(path)
        self._reject_if_far_too_long(request, known, 0)
        return (earlier.end if earlier else 0) + len(self._new_tokens(request, variables, known, earlier))

    def _new_tokens(
        self, request: ChatRequest, variables: dict[str, Any], known: int, earlier: _Answered | None
    ) -> list[int]:
        """Tokenize a request's new messages, or raise `ApiError`.

        Args:
            known: How many leading messages the `earlier` call already tokenized.
        """
        try:
            tokens = self._tokens.for_call(json.dumps(variables), request.continues)
            messages = request.for_template(known)
            if earlier is None:
                return tokens.first_prompt(Observation(messages, tools=tuple(request.tools)))
            called = [name for name, _ in request.messages[known - 1].calls]
            return tokens.next_prompt(
                Observation(messages), [earlier.sequence.tokens[earlier.end - 1]], called
            )
        except UserError as error:
            # Omit the advice to disable chat, since agents always use it.
            reported_error = UserError(error.statement) if error.fix == (NO_CHAT,) else error
            raise ApiError(str(reported_error), param="messages") from None

    def _template_variables(self, request: ChatRequest) -> dict[str, Any]:
        """Return the chat template variables that a request overrides, or raise `ApiError`.

        Variables that the template ignores, or that equal the run's own, are omitted.
        """
        variables: dict[str, Any] = {}
        if (effort := request.body.get("reasoning_effort")) is not None:
            meant = {"reasoning_effort": effort, "enable_thinking": effort != "none"}
            variables = {name: value for name, value in meant.items() if self._tokens.reads(name)}
            if not variables:
                self._agent.note_unread("reasoning_effort", effort)
        for name, value in (request.body.get("chat_template_kwargs") or {}).items():
            if self._tokens.is_reserved(name):
                raise protocol.unsupported(
                    f"chat_template_kwargs.{name}", value, "it is no variable of a template"
                )
            if self._tokens.reads(name):
                variables[name] = value
            else:
                self._agent.note_unread(name, value)
        own = self._tokens.template_options
        return {name: value for name, value in variables.items() if name not in own or own[name] != value}

    def _reject_if_too_long(self, num_tokens: int) -> None:
        if num_tokens >= self._max_model_len:
            raise ContextFull(self._max_model_len, num_tokens)

    def _reject_if_far_too_long(self, request: ChatRequest, known: int, num_tokens: int) -> None:
        """Reject a request that is far too long for the context, without tokenizing all of it."""
        messages = request.messages[known:]
        texts = [text for each in messages for text in (each.content, *chain(*each.calls))]
        texts.append("" if known else json.dumps(request.tools, ensure_ascii=False))
        self._reject_if_too_long(num_tokens + len(messages))
        self._reject_if_too_long(num_tokens + least_tokens(texts, self._tokens, self._max_model_len))

    def begin_turn(self, episode: Episode, call: Call) -> int:
        """Start a turn for an agent's model call, and return how many tokens it shares with the previous turn."""
        prompt: _Prompt = call.prepared
        earlier, before = prompt.earlier, episode.tokens
        if earlier is not None and earlier.end == len(earlier.sequence.tokens):
            episode.sequence = earlier.sequence
            episode.extend_prompt(prompt.added)
        else:
            episode.sequence = TokenSequence()
            episode.extend_prompt((earlier.sequence.tokens[: earlier.end] if earlier else []) + prompt.added)
        self.call, request = call, call.request
        episode.settings = replace(
            episode.settings,
            parsed_tools=request.callable_tools,
            max_tokens=request.max_tokens,
            stop=request.stop,
        )
        if episode.tokens is before:
            return len(before) - len(prompt.added)
        return min(_common_prefix(before, episode.tokens), len(episode.tokens) - 1)

    def action_end(self, turn_text: str) -> int:
        """Return the index in `turn_text` just past its complete tool calls, or 0 if there are none.

        Libra only parses tool calls if the agent's request offers tools.
        """
        request = self.call.request
        if not request.callable_tools:
            return 0
        end = action_end(turn_text, (), has_one_call=request.body.get("parallel_tool_calls") is False)
        return end if end and reply_of(turn_text[:end], request, None).calls else 0

    def end_turn(self, episode: Episode, cached_tokens: int) -> str:
        """Add the last turn to the call's response. Return the first tool called (`INVALID` if unknown), or ""."""
        request, turn = self.call.request, episode.turns[-1]
        start, end, text = turn.start, turn.end, turn.text
        prompt: _Prompt = self.call.prepared
        reply = whole = reply_of(text, request, turn.parsed, is_cut_off=bool(turn.cut_off_by))
        if request.continues:
            begun = request.messages[-1]
            whole = reply._replace(content=begun.content + reply.content, reasoning=begun.reasoning)
        prompt.node.child(whole).value = _Answered(turn.sequence, end)
        usage = start, end - start, min(start, max(0, cached_tokens))
        response = protocol.completion(request, reply, turn.finish_reason == "length", usage)
        if stop := _first_stop(text, request):
            response["choices"][0]["stop_reason"] = stop
        if request.body.get("logprobs"):
            texts = (self._tokens.decode([token], special=True) for token in turn.token_ids)
            response["choices"][0]["logprobs"] = protocol.logprobs(texts, turn.sequence.logprobs[start:end])
        prompt.response = protocol.with_choice(prompt.response, response) if prompt.turns else response
        prompt.turns.append((turn, reply))
        if not reply.calls:
            return ""
        name = reply.calls[0][0]
        return (
            _sanitize_tool_name(name)
            if any(tool["function"]["name"] == name for tool in request.tools)
            else INVALID
        )

    async def next_call(self) -> Call | None:
        """Return the call that the next turn answers, or None if the agent has ended.

        The current call is returned again if it needs more choices (`n` > 1). Otherwise its response is sent, and
        this waits for the agent's next call.
        """
        call = self.call
        if len(call.prepared.turns) < call.request.n and not call.answer.done():
            return call
        self._answered_s = call.answer.get_loop().time()
        if not call.answer.done():
            call.answer.set_result(call.prepared.response)
        return await self.session.next_call()

    def between_turns(self, following: Call) -> tuple[str, bool, float]:
        """Return the tool that the agent ran before its next call, whether that succeeded, and how long it took."""
        if following is self.call:
            return "", True, 0.0
        answer = self.call.prepared.response["choices"][-1]["message"]
        name, is_ok = tool_outcome(answer, following.request.body["messages"])
        return _sanitize_tool_name(name), is_ok, max(0.0, following.arrived_s - self._answered_s)

    def again(self) -> "Conversation":
        """Return a shallow copy for rerunning the agent, which shares this conversation's tokenized history."""
        return copy.copy(self)

    def repeat(self, call: Call, remaining: list[Call]) -> None:
        """Answer a rerun agent's `call` with a recorded response, whose call is removed from `remaining`.

        Parallel calls can arrive in another order, so a recorded call with the same messages is preferred.
        """
        same = (each for each in remaining if each.request.messages == call.request.messages)
        remaining.remove(earlier := next(same, remaining[0]))
        self.call, call.prepared = call, earlier.prepared
        if not call.answer.done():
            call.answer.set_result(earlier.prepared.response)

    def finish(self, episode: Episode, limit: str) -> None:
        """Exclude undelivered responses from the loss, and flag the sequence if `limit` is `context`."""
        # A response that the agent never received cannot have affected its reward.
        for call in self.session.undelivered:
            for turn, _ in call.prepared.turns:
                turn.sequence.generated[turn.start : turn.end] = [False] * (turn.end - turn.start)
        episode.num_agent_retries = self.session.num_retries
        if limit == "context":
            (self._overflowed.sequence if self._overflowed else episode.sequence).out_of_context = True

    def cut_off_by(self, episode: Episode) -> str:
        """Return the limit (`tokens` or `context`) that truncated the agent's last response, or "".

        Only responses that the agent received count. A response is not truncated if the agent deliberately
        asked for a short one.
        """
        last = self.session.last_delivered
        if last is None or is_side_call(last.request.max_tokens, [each.max_tokens for each in episode.turns]):
            return ""
        ends = (turn.end for turn, _ in last.prepared.turns if turn.finish_reason == "length")
        return next((cutting_limit(end, self._max_model_len) for end in ends), "")

    def with_limit(self, episode: Episode, failure: Failure, unparsed: str) -> Failure:
        """Return the agent's `failure`, annotated with any limit that the model had hit, such as on tokens.

        Args:
            unparsed: The text that the agent failed to parse as JSON, if any.
        """
        session, is_unparsable = self.session, False
        if (last := session.last_delivered) is None:
            return failure
        for turn, reply in last.prepared.turns:
            is_unparsable |= is_quoted(unparsed, turn.text) or has_malformed_call(turn.text)
            is_unparsable |= not all(_fits_its_tool(n, given, last.request.tools) for n, given in reply.calls)
        # A parallel call may have been accepted after the rejection that crashed the agent.
        full = session.last_limit if failure.kind == REFUSED else session.open_limit
        is_cut_off = bool(self.cut_off_by(episode))
        return at_limit(failure, full=full, is_cut_off=is_cut_off, is_unparsable=is_unparsable)


def _last_answered(path: list[Node[_Answered]]) -> tuple[int, _Answered | None]:
    """Find the latest model response in a message history.

    Returns the number of messages through that response, and that call's stored tokens, or (0, None).
    """
    known = next((i for i in range(len(path), 0, -1) if path[i - 1].value is not None), 0)
    return known, path[known - 1].value if known else None


def _sanitize_tool_name(name: str) -> str:
    return name[:_MAX_NAME_CHARACTERS].encode(errors="replace").decode()


def _common_prefix(first: list[int], second: list[int]) -> int:
    """Return the length of the common prefix, by binary search so that comparisons run in C."""
    low, high = 0, min(len(first), len(second))
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if first[low:middle] == second[low:middle] else (low, middle - 1)
    return low


def reply_of(
    text: str, request: ChatRequest, parsed: ParsedCall | None, *, is_cut_off: bool = False
) -> ChatMessage:
    """Convert generated text into an assistant message with its tool calls.

    As in OpenAI's API, the text is truncated before the first stop string.

    Args:
        is_cut_off: Whether a length limit truncated the turn. If so, an unclosed call is ignored.
    """
    if stop := _first_stop(text, request):
        text, parsed = text.partition(stop)[0], None
    if not (tools := request.callable_tools):
        return ChatMessage("assistant", text)
    schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
    found = [each for each in written_calls(text, schemas, parsed, is_cut_off=is_cut_off) if not each.problem]
    if not found:
        return ChatMessage("assistant", text)
    calls = [
        (name, given if isinstance(given, str) else json.dumps(given, ensure_ascii=False))
        for _, name, given, _ in found
    ]
    content = text[: found[0].start].rstrip()
    is_single = request.body.get("parallel_tool_calls") is False
    return ChatMessage("assistant", content, tuple(calls[:1] if is_single else calls))


def _first_stop(text: str, request: ChatRequest) -> str:
    return min((stop for stop in request.stop if stop in text), key=text.find, default="")


def _fits_its_tool(name: str, arguments: str, tools: _Tools) -> bool:
    """Return whether a call is to an offered tool, with all required arguments and no unknown ones.

    The arguments must be a JSON object.
    """
    function = next((tool["function"] for tool in tools if tool["function"]["name"] == name), None)
    if function is None or not isinstance(given := decoded(arguments), dict):
        return False
    try:
        schema = function.get("parameters") or {}
        return set(schema.get("required", ())) <= set(given) <= set(schema.get("properties", given))
    except (TypeError, AttributeError):  # The schema is malformed.
        return True
