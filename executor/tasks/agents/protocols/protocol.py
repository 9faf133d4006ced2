"""Parsing of Chat Completions requests, and building of responses and errors in OpenAI's format."""

import json
import re
import reprlib
import secrets
import string
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from pydantic_core import from_json

from executor.tasks.environments.base import Message
from executor.tasks.prompts.chat import ChatTokens

MODEL: Final = "policy"
_ROLES: Final = ("system", "developer", "user", "assistant", "tool")
_NEUTRAL_VALUES: Final[dict[str, tuple[Any, ...]]] = {
    "top_p": (1,),
    "top_k": (0, -1),
    "min_p": (0,),
    "presence_penalty": (0,),
    "frequency_penalty": (0,),
    "repetition_penalty": (1,),
    "logit_bias": ({},),
    "tool_choice": ("auto", "none"),
    "response_format": ({"type": "text"},),
}
"""The values of each sampling parameter that leave the policy's distribution unchanged."""
SAMPLING: Final = frozenset((*_NEUTRAL_VALUES, "temperature", "seed"))
_SHORTEN_HINT: Final = "shorten the messages in the agent"
WHOLE_HISTORY: Final = "the server holds no such history; send all of it with each request"
_UNSUPPORTED_FIELDS: Final = {
    "top_logprobs": "only the log-probabilities of sampled tokens are kept",
    "prompt_logprobs": "only the log-probabilities of sampled tokens are kept",
    "functions": "describe the functions under tools",
    "web_search_options": "only functions that the agent runs itself can be called",
    "audio": "only text can be trained on",
    "mm_processor_kwargs": "only text can be trained on",
    "chat_template": "the template in the model's folder is used; change it there",
    "documents": "pass them in chat_template_kwargs",
    "truncate_prompt_tokens": _SHORTEN_HINT,
    "add_special_tokens": "the chat template writes them",
    "echo": "the agent has its own messages",
    "compaction": _SHORTEN_HINT,
    "context_management": _SHORTEN_HINT,
    **dict.fromkeys(("thread", "conversation", "previous_response_id"), WHOLE_HISTORY),
}
_SUPPORTED_FIELDS: Final = frozenset(
    (
        *(
            "messages",
            "tools",
            "stop",
            "stream",
            "stream_options",
            "max_tokens",
            "max_completion_tokens",
            "n",
        ),
        *("logprobs", "continue_final_message", "add_generation_prompt", "chat_template_kwargs"),
        *("reasoning_effort", "model", "parallel_tool_calls", "user", "metadata", "store", "service_tier"),
        *("prompt_cache_key", "prompt_cache_retention", "safety_identifier"),
    )
)
_RESPONSE_ID: Final = re.compile(r'"(?:msg_|resp_|chatcmpl-)[0-9a-f]{24}"')
_ATTRIBUTION: Final = "x-anthropic-billing-header"
"""The prefix of a system block in which Claude Code sends a hash that changes with every request."""
_ID_CHARACTERS: Final = string.ascii_letters + string.digits
_CALL_ID_LENGTH: Final = 9
"""The length of a tool call's id. Mistral's chat templates accept no other."""
_MAX_STOPS: Final = 16
_MAX_MESSAGES: Final = 20_000
"""The message limit per request. Parsing many more would delay every other episode."""
_MAX_VARIABLES_CHARACTERS: Final = 65_536
_SURROGATE: Final = re.compile(rb"\\u[dD](?=[89a-fA-F])")

SEPARATOR: Final = "separator"
"""A message key that, if set to "", merges a system message without the usual blank line before it."""


class ApiError(Exception):
    """An HTTP error response for the agent.

    OpenAI's clients retry on status 408, 409, 429, and 500 or above.
    """

    def __init__(self, message: str, *, status: int = 400, code: str | None = None, param: str | None = None):
        super().__init__(message)
        self.status, self.code, self.param = status, code, param

    def body(self) -> dict[str, Any]:
        """Return the error as an OpenAI-style JSON response body."""
        kind = "server_error" if self.status >= 500 else "invalid_request_error"
        return {"error": {"message": str(self), "type": kind, "param": self.param, "code": self.code}}


class ContextFull(ApiError):
    """The error for a prompt that fills or exceeds the context length.

    It copies OpenAI's wording, because LiteLLM and other clients match on that text.
    """

    def __init__(self, limit: int, num_tokens: int) -> None:
        super().__init__(
            f"This model's maximum context length is {limit} tokens. However, your messages resulted in at least "
            f"{num_tokens} tokens. Please reduce the length of the messages.",
            code="context_length_exceeded",
            param="messages",
        )
        self.limit, self.num_tokens = limit, num_tokens


def invalid(param: str, value: Any, wanted: str) -> ApiError:
    """Return the error for a malformed request field."""
    return ApiError(f"{param} must be {wanted}, got {_short_repr(value)}.", code="invalid_value", param=param)


def unsupported(param: str, value: Any, why: str) -> ApiError:
    """Return the error for an API feature that Libra does not support."""
    return ApiError(
        f"{param}={_short_repr(value)} is not supported: {why}.", code="unsupported_value", param=param
    )


def _short_repr(value: Any) -> str:
    return reprlib.repr(value)[:80]


class ChatMessage(NamedTuple):
    """The parts of a chat message that are visible to the model.

    Attributes:
        calls: The name and JSON-encoded arguments of each tool call.
    """

    role: str
    content: str
    calls: tuple[tuple[str, str], ...] = ()
    reasoning: str = ""


@dataclass(frozen=True, slots=True)
class ChatRequest:
    """A validated Chat Completions request.

    Attributes:
        body: The request body, in Chat Completions format.
        max_tokens: The output token limit, or 0 for none.
    """

    body: dict[str, Any]
    messages: list[ChatMessage]
    tools: list[dict[str, Any]]
    max_tokens: int
    stop: tuple[str, ...]

    @property
    def n(self) -> int:
        """The number of completions requested."""
        return self.body.get("n") or 1

    @property
    def continues(self) -> bool:
        """Whether the model should continue the last message instead of starting a new one."""
        return bool(self.body.get("continue_final_message"))

    @property
    def callable_tools(self) -> list[dict[str, Any]]:
        """The tools whose calls Libra parses from the response. The list is empty if `tool_choice` is "none"."""
        return [] if self.body.get("tool_choice") == "none" else self.tools

    def for_template(self, start: int) -> tuple[Message, ...]:
        """Return the messages from index `start` onward, in the format that chat templates expect."""
        pairs = zip(self.messages[start:], self.body["messages"][start:], strict=True)
        return tuple(Message(each.role, each.content, _template_keys(each, raw)) for each, raw in pairs)


def _template_keys(message: ChatMessage, raw: Mapping[str, Any]) -> dict[str, Any]:
    keys: dict[str, Any] = {key: raw[key] for key in ("name", "tool_call_id", "is_error") if raw.get(key)}
    if message.reasoning:
        keys["reasoning_content"] = message.reasoning
    if message.calls:
        keys["tool_calls"] = [
            tool_call(call.get("id"), name, decoded(text))
            for (name, text), call in zip(message.calls, raw["tool_calls"], strict=True)
        ]
    return keys


def tool_call(call_id: str | None, name: str, arguments: Any) -> dict[str, Any]:
    """Return an item of an assistant message's `tool_calls`."""
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


def decoded(text: str) -> Any:
    """Parse JSON text, or return the text unchanged if it is not valid JSON."""
    with suppress(ValueError):
        return _parse_json(text.encode(errors="backslashreplace"))
    return text


def split_thought(content: str) -> tuple[str | None, str]:
    """Split a response into its leading `<think>` content (or None) and the remaining text.

    The opening tag may be absent, because some chat templates put it in the prompt.
    """
    is_opened = content.lstrip().startswith("<think>")
    thought, closing, rest = content.partition("</think>")
    if is_opened:
        return thought.partition("<think>")[2], rest
    return (thought, rest) if closing and "<think>" not in thought else (None, content)


def _parse_json(data: bytes) -> Any:
    """Parse JSON with pydantic's `from_json`, which is fast and limits nesting to 200 levels.

    `from_json` rejects lone surrogates although they are valid, so those fall back to `json.loads`.
    """
    try:
        return from_json(data)
    except ValueError:
        from_json(_SURROGATE.sub(rb"\\u0", data.removeprefix(b"\xef\xbb\xbf")))
        return json.loads(data)


def read_body(data: bytes) -> dict[str, Any]:
    """Parse a request body, raising `ApiError` unless it is a JSON object."""
    try:
        body = _parse_json(data)
    except ValueError as error:
        what = "nested too deeply" if "recursion limit" in str(error) else "not valid JSON"
        raise ApiError(f"The request's body is {what} ({error}).") from None
    if not isinstance(body, dict):
        raise ApiError("The request's body must be a JSON object.")
    return body


def read_served(body: dict[str, Any], earlier: ChatRequest | None = None) -> ChatRequest:
    """Validate a decoded Chat Completions request, raising `ApiError` if malformed or unsupported.

    Messages repeated from the `earlier` request are not parsed again.
    """
    for name, why in _UNSUPPORTED_FIELDS.items():
        if value := body.get(name):
            raise unsupported(name, value, why)
    for name in body.keys() - _SUPPORTED_FIELDS - SAMPLING:
        # Catches fields that newer SDKs use for server-side history.
        if body[name] and _RESPONSE_ID.search(json.dumps(body[name])):
            raise unsupported(name, body[name], f"it names an earlier answer, but {WHOLE_HISTORY}")
    if (n := body.get("n")) is not None and not (type(n) is int and n > 0):
        raise invalid("n", n, "an integer of at least 1")
    for name in ("logprobs", "continue_final_message", "add_generation_prompt"):
        if body.get(name) not in (None, True, False):
            raise invalid(name, body[name], "true or false")
    if (effort := body.get("reasoning_effort")) is not None and not (
        type(effort) is str and len(effort) < 64
    ):
        raise invalid("reasoning_effort", effort, "a word")
    if variables := body.get("chat_template_kwargs"):
        if not isinstance(variables, dict) or len(json.dumps(variables)) > _MAX_VARIABLES_CHARACTERS:
            raise invalid("chat_template_kwargs", variables, "an object of at most 64 KiB")
        if not isinstance(enable_thinking := variables.get("enable_thinking", True), bool):
            raise invalid("chat_template_kwargs.enable_thinking", enable_thinking, "true or false")
    request = read_chat(body, earlier)
    if body.get("add_generation_prompt") == request.continues:
        why = "it must be false with continue_final_message, and true without"
        raise unsupported("add_generation_prompt", request.continues, why)
    *before, last = request.messages[-2:]
    if request.continues and (not before or last.role != "assistant" or last.calls):
        why = "only an assistant's text after another message can be continued; end the messages otherwise"
        raise unsupported("continue_final_message", True, why)
    return request


def check_messages(name: str, values: Any) -> None:
    """Raise `ApiError` unless `values` is a non-empty list within the message limit."""
    if not (isinstance(values, list) and values):
        raise invalid(name, values, "a list of at least one message")
    if len(values) > _MAX_MESSAGES:
        why = f"{name} has {len(values):,} items, and at most {_MAX_MESSAGES:,} are read; {_SHORTEN_HINT}."
        raise ApiError(why, code="context_length_exceeded", param=name)


def check_stop(name: str, value: Any) -> list[str]:
    """Return a request's stop strings as a list, raising `ApiError` if they are invalid."""
    stop = [value] if value and isinstance(value, str) else value or []
    if not (isinstance(stop, list) and len(stop) <= _MAX_STOPS and all(map(_is_stop_string, stop))):
        raise invalid(name, stop, f"at most {_MAX_STOPS} strings, none of them empty")
    return stop


def read_chat(body: dict[str, Any], earlier: ChatRequest | None = None) -> ChatRequest:
    """Parse a request's messages, tools and limits, raising `ApiError` if they are malformed.

    Messages repeated from the `earlier` request are not parsed again.
    """
    values: Any = body.get("messages")
    check_messages("messages", values)
    if not (isinstance(tools := body.get("tools") or [], list) and all(map(_is_function, tools))):
        raise invalid("tools", tools, "a list of function tools, each with a name")
    stop = check_stop("stop", body.get("stop"))
    name = "max_tokens" if body.get("max_completion_tokens") is None else "max_completion_tokens"
    if (limit := body.get(name)) is not None and not (type(limit) is int and limit > 0):
        raise invalid(name, limit, "an integer of at least 1")
    known = (
        earlier.messages if earlier and values[: len(earlier.messages)] == earlier.body["messages"] else []
    )
    messages = known + [read_message(values[index], index) for index in range(len(known), len(values))]
    return ChatRequest(body, messages, tools, limit or 0, tuple(stop))


def _is_stop_string(value: Any) -> bool:
    return isinstance(value, str) and bool(value) and value.encode(errors="replace").decode() == value


def _is_function(value: Any) -> bool:
    function = value.get("function") if isinstance(value, dict) else None
    return isinstance(function, dict) and isinstance(function.get("name"), str)


def read_message(value: Any, index: int) -> ChatMessage:
    """Parse one chat message, raising `ApiError` if it is malformed or has non-text content."""
    if not isinstance(value, dict) or (role := value.get("role")) not in _ROLES:
        raise invalid(f"messages[{index}]", value, f"an object with a role of {', '.join(_ROLES)}")
    if role in ("system", "developer"):
        value = value | {"content": without_attribution(value.get("content"))}
    if type(content := value.get("content")) is not str:
        try:
            content = Message.from_dict(value).content
        except (ValueError, TypeError) as error:
            raise ApiError(f"messages[{index}]: {error}.", param=f"messages[{index}].content") from None
    if role != "assistant":
        return ChatMessage("system" if role == "developer" else role, content)
    calls = value.get("tool_calls") or []
    if not (isinstance(calls, list) and all(map(_is_function, calls))):
        raise invalid(f"messages[{index}].tool_calls", calls, "a list of function calls, each with a name")
    pairs = [
        (call["function"]["name"], _as_text(call["function"].get("arguments") or "{}")) for call in calls
    ]
    reasoning = value.get("reasoning_content") or value.get("reasoning") or ""
    return ChatMessage(role, content, tuple(pairs), _as_text(reasoning))


def without_attribution(content: Any) -> Any:
    """Strip Claude Code's billing header from a system message's content.

    The header changes with every request, so no request would otherwise match the conversation so far.
    """
    if type(content) is str:
        return content.partition("\n")[2] if content.startswith(_ATTRIBUTION) else content
    if type(content) is not list:
        return content
    return [
        part
        for part in content
        if not (type(part) is dict and str(part.get("text")).startswith(_ATTRIBUTION))
    ]


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def overridden(body: Mapping[str, Any], temperature: float) -> Iterator[str]:
    """Yield the names of the request parameters that Libra ignores.

    These are unknown fields, and sampling settings that differ from the run's own, such as `temperature`.
    """
    for name, value in body.items():
        if value is not None and name not in _SUPPORTED_FIELDS and name not in _UNSUPPORTED_FIELDS:
            neutral = (temperature,) if name == "temperature" else _NEUTRAL_VALUES.get(name, ())
            if value not in neutral:
                yield name


def completion(
    request: ChatRequest, reply: ChatMessage, is_cut_off: bool, usage: Sequence[int]
) -> dict[str, Any]:
    """Build a Chat Completions response with one choice.

    Args:
        usage: The numbers of prompt tokens, completion tokens and cached prompt tokens.
    """
    message: dict[str, Any] = {"role": "assistant", "content": reply.content}
    if reply.calls:
        message["content"] = reply.content or None
        message["tool_calls"] = [
            tool_call("".join(secrets.choice(_ID_CHARACTERS) for _ in range(_CALL_ID_LENGTH)), n, a)
            for n, a in reply.calls
        ]
    reason = "length" if is_cut_off else "tool_calls" if reply.calls else "stop"
    prompt, output, cached = usage
    return {
        "id": f"chatcmpl-{secrets.token_hex(12)}",
        "object": "chat.completion",
        "created": int(time.time()),
        "model": request.body.get("model") or MODEL,
        "choices": [{"index": 0, "message": message, "logprobs": None, "finish_reason": reason}],
        "usage": {
            "prompt_tokens": prompt,
            "completion_tokens": output,
            "total_tokens": prompt + output,
            "prompt_tokens_details": {"cached_tokens": cached},
        },
    }


def logprobs(texts: Iterable[str], values: Iterable[float]) -> dict[str, Any]:
    """Return the `logprobs` of a choice, given the text and the log-probability of each of its tokens."""
    entries = [
        {"token": text, "logprob": value, "bytes": list(text.encode()), "top_logprobs": []}
        for text, value in zip(texts, values, strict=True)
    ]
    return {"content": entries, "refusal": None}


def with_choice(response: dict[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Append the choice of `other` to `response` and update the usage, counting the prompt once."""
    response["choices"].append(other["choices"][0] | {"index": len(response["choices"])})
    for name in ("completion_tokens", "total_tokens"):
        response["usage"][name] += other["usage"]["completion_tokens"]
    return response


def wants_usage(body: Mapping[str, Any]) -> bool:
    """Return whether the request asks for a final usage chunk in the stream."""
    options = body.get("stream_options")
    return isinstance(options, dict) and bool(options.get("include_usage"))


def as_stream(response: Mapping[str, Any], with_usage: bool) -> bytes:
    """Encode a finished response as a stream of server-sent events."""
    choices: list[dict[str, Any]] = []
    for choice in response["choices"]:
        message, piece = choice["message"], {"index": choice["index"], "finish_reason": None}
        text = {"role": "assistant", "content": message["content"]}
        choices.append(piece | {"delta": text, "logprobs": choice["logprobs"]})
        for index, call in enumerate(message.get("tool_calls", ())):
            choices.append(piece | {"delta": {"tool_calls": [{"index": index, **call}]}})
        choices.append(piece | {"delta": {}, "finish_reason": choice["finish_reason"]})
    head = {**response, "object": "chat.completion.chunk", "usage": None}
    chunks = [head | {"choices": [each]} for each in choices]
    if with_usage:
        chunks.append(head | {"choices": [], "usage": response["usage"]})
    return b"".join(map(event, chunks)) + b"data: [DONE]\n\n"


def event(value: Any) -> bytes:
    """Encode a JSON value as one server-sent event."""
    return b"data: " + json.dumps(value).encode() + b"\n\n"


def with_system_joined(request: ChatRequest, tokens: ChatTokens) -> ChatRequest:
    """Merge all system messages into one leading message, if the chat template requires it.

    Merging is needed if the template rejects system messages after the first message, or lacks a `developer`
    role that the request uses.
    """
    if not any(message.role == "system" for message in request.messages[1:]):
        return request
    pairs = list(zip(request.messages, request.body["messages"], strict=True))
    lacks_role = any(raw["role"] == "developer" for _, raw in pairs) and not tokens.names_role("developer")
    if not lacks_role and tokens.takes_late_system:
        return request
    text = ""
    for message, raw in pairs:
        if message.role == "system" and message.content:
            text += ("\n\n" if text and raw.get(SEPARATOR) != "" else "") + message.content
    others = [pair for pair in pairs if pair[0].role != "system"]
    return replace(
        request,
        messages=[ChatMessage("system", text), *(message for message, _ in others)],
        body=request.body | {"messages": [{"role": "system", "content": text}, *(raw for _, raw in others)]},
    )
