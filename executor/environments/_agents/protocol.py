"""Reads Chat Completions requests, and writes responses and errors in OpenAI's form."""

import json
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from pydantic_core import from_json

from executor.environments.base import Message

MODEL: Final = "policy"
_ROLES: Final = ("system", "developer", "user", "assistant", "tool")
_NEUTRAL: Final[dict[str, tuple[Any, ...]]] = {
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
"""Values that leave the policy's distribution as it is."""
_REFUSED: Final = {
    "n": "each call gives one choice; make several calls",
    "logprobs": "log-probabilities are not returned",
    "top_logprobs": "log-probabilities are not returned",
    "functions": "describe the functions under tools",
    "audio": "only text can be trained on",
}
_HONOURED: Final = frozenset(
    ("messages", "tools", "stop", "stream", "stream_options", "max_tokens", "max_completion_tokens")
) | {"model", "parallel_tool_calls", "user", "metadata", "store", "prompt_cache_key", "safety_identifier"}
_MAX_STOPS: Final = 16


class ApiError(Exception):
    """An error for the agent. OpenAI's clients retry a status of 408, 409, 429, or 500 and above."""

    def __init__(self, message: str, *, status: int = 400, code: str | None = None, param: str | None = None):
        super().__init__(message)
        self.status, self.code, self.param = status, code, param

    def body(self) -> dict[str, Any]:
        """Return the JSON body."""
        kind = "server_error" if self.status >= 500 else "invalid_request_error"
        return {"error": {"message": str(self), "type": kind, "param": self.param, "code": self.code}}


def context_length_exceeded(limit: int, num_tokens: int) -> ApiError:
    """Use OpenAI's words, because LiteLLM and others recognise the error by them."""
    return ApiError(
        f"This model's maximum context length is {limit} tokens. However, your messages resulted in at least "
        f"{num_tokens} tokens. Please reduce the length of the messages.",
        code="context_length_exceeded",
        param="messages",
    )


class ChatMessage(NamedTuple):
    """What the model can see of a message. calls: the name and the arguments' JSON text of each tool call."""

    role: str
    content: str
    calls: tuple[tuple[str, str], ...] = ()
    reasoning: str = ""


@dataclass(frozen=True, slots=True)
class ChatRequest:
    """A checked request. body: as it was sent. max_tokens: 0 if it sets no limit."""

    body: dict[str, Any]
    messages: list[ChatMessage]
    tools: list[dict[str, Any]]
    max_tokens: int
    stop: tuple[str, ...]

    @property
    def callable_tools(self) -> list[dict[str, Any]]:
        """The tools whose calls are looked for in the answer."""
        return [] if self.body.get("tool_choice") == "none" else self.tools

    def for_template(self, start: int) -> tuple[Message, ...]:
        """Return the messages from `start` on, as chat templates expect them."""
        pairs = zip(self.messages[start:], self.body["messages"][start:], strict=True)
        return tuple(Message(each.role, each.content, _template_keys(each, raw)) for each, raw in pairs)


def _template_keys(message: ChatMessage, raw: Mapping[str, Any]) -> dict[str, Any]:
    keys: dict[str, Any] = {key: raw[key] for key in ("name", "tool_call_id") if raw.get(key)}
    if message.reasoning:
        keys["reasoning_content"] = message.reasoning
    if message.calls:
        keys["tool_calls"] = [
            {"id": call.get("id"), "type": "function", "function": {"name": name, "arguments": decoded(text)}}
            for (name, text), call in zip(message.calls, raw["tool_calls"], strict=True)
        ]
    return keys


def decoded(text: str) -> Any:
    """Return the value of JSON text, or the text itself if it is not JSON."""
    with suppress(ValueError, RecursionError):
        return json.loads(text)
    return text


def _parsed(data: bytes) -> Any:
    """`from_json` is faster on a long history, but refuses lone surrogates and deep nesting, which are valid."""
    try:
        return from_json(data)
    except ValueError:
        return json.loads(data)


def read_body(data: bytes) -> dict[str, Any]:
    """Raises ApiError unless the data is a JSON object."""
    try:
        body = _parsed(data)
    except (ValueError, RecursionError) as error:
        raise ApiError(f"The request's body is not valid JSON ({error}).") from None
    if not isinstance(body, dict):
        raise ApiError("The request's body must be a JSON object.")
    return body


def read_request(data: bytes, earlier: ChatRequest | None = None) -> ChatRequest:
    """Raises ApiError for a request that is malformed or cannot be served."""
    body = read_body(data)
    for name, why in _REFUSED.items():
        if (value := body.get(name)) and not (name == "n" and value == 1):
            raise ApiError(
                f"{name}={value!r:.40} is not supported: {why}.", code="unsupported_value", param=name
            )
    return read_chat(body, earlier)


def read_chat(body: dict[str, Any], earlier: ChatRequest | None = None) -> ChatRequest:
    """Raises ApiError for a request that is malformed. Messages that repeat those of `earlier` are not read again."""
    values, tools, stop = body.get("messages"), body.get("tools") or [], body.get("stop") or []
    if not (isinstance(values, list) and values):
        raise _invalid("messages", values, "a list of at least one message")
    if not (isinstance(tools, list) and all(map(_is_function, tools))):
        raise _invalid("tools", tools, "a list of function tools, each with a name")
    stop = [stop] if isinstance(stop, str) else stop
    if not (isinstance(stop, list) and len(stop) <= _MAX_STOPS and all(map(_is_stop_string, stop))):
        raise _invalid("stop", stop, f"at most {_MAX_STOPS} strings, none of them empty")
    name = "max_tokens" if body.get("max_completion_tokens") is None else "max_completion_tokens"
    if (limit := body.get(name)) is not None and not (type(limit) is int and limit > 0):
        raise _invalid(name, limit, "an integer of at least 1")
    known = (
        earlier.messages if earlier and values[: len(earlier.messages)] == earlier.body["messages"] else []
    )
    messages = known + [read_message(values[index], index) for index in range(len(known), len(values))]
    return ChatRequest(body, messages, tools, limit or 0, tuple(stop))


def _invalid(param: str, value: Any, wanted: str) -> ApiError:
    return ApiError(f"{param} must be {wanted}, got {value!r:.80}.", code="invalid_value", param=param)


def _is_stop_string(value: Any) -> bool:
    return isinstance(value, str) and bool(value) and value.encode(errors="replace").decode() == value


def _is_function(value: Any) -> bool:
    function = value.get("function") if isinstance(value, dict) else None
    return isinstance(function, dict) and isinstance(function.get("name"), str)


def read_message(value: Any, index: int) -> ChatMessage:
    """Raises ApiError for a message that is malformed or is not text."""
    if not isinstance(value, dict) or (role := value.get("role")) not in _ROLES:
        raise _invalid(f"messages[{index}]", value, f"an object with a role of {', '.join(_ROLES)}")
    if type(content := value.get("content")) is not str:
        try:
            content = Message.from_dict(value).content
        except (ValueError, TypeError) as error:
            raise ApiError(f"messages[{index}]: {error}.", param=f"messages[{index}].content") from None
    if role != "assistant":
        return ChatMessage("system" if role == "developer" else role, content)
    calls = value.get("tool_calls") or []
    if not (isinstance(calls, list) and all(map(_is_function, calls))):
        raise _invalid(f"messages[{index}].tool_calls", calls, "a list of function calls, each with a name")
    pairs = [
        (call["function"]["name"], _as_text(call["function"].get("arguments") or "{}")) for call in calls
    ]
    reasoning = value.get("reasoning_content") or value.get("reasoning") or ""
    return ChatMessage(role, content, tuple(pairs), _as_text(reasoning))


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def overridden(body: Mapping[str, Any], temperature: float) -> Iterator[str]:
    """Yield the request's parameters that have no effect, because the loss assumes the run's own sampling."""
    for name, value in body.items():
        if value is not None and name not in _HONOURED and name not in _REFUSED:
            neutral = (temperature,) if name == "temperature" else _NEUTRAL.get(name, ())
            if value not in neutral:
                yield name


def completion(
    request: ChatRequest, reply: ChatMessage, is_cut_off: bool, usage: Sequence[int]
) -> dict[str, Any]:
    """Build a response. usage: the tokens of the prompt, of the answer, and of the prompt that were cached."""
    message: dict[str, Any] = {"role": "assistant", "content": reply.content}
    if reply.calls:
        message["content"] = reply.content or None
        message["tool_calls"] = [
            {
                "id": f"call_{secrets.token_hex(12)}",
                "type": "function",
                "function": {"name": n, "arguments": a},
            }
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


def wants_usage(body: Mapping[str, Any]) -> bool:
    """Whether a stream is to end with a chunk of usage."""
    options = body.get("stream_options")
    return isinstance(options, dict) and bool(options.get("include_usage"))


def as_stream(response: Mapping[str, Any], with_usage: bool) -> bytes:
    """Return a whole response as server-sent events."""
    (choice,) = response["choices"]
    message = choice["message"]
    deltas: list[dict[str, Any]] = [{"role": "assistant", "content": message["content"]}]
    deltas += [{"tool_calls": [{"index": i, **call}]} for i, call in enumerate(message.get("tool_calls", ()))]
    choices = [{"index": 0, "delta": delta, "finish_reason": None} for delta in deltas]
    choices.append({"index": 0, "delta": {}, "finish_reason": choice["finish_reason"]})
    head = {**response, "object": "chat.completion.chunk", "usage": None}
    chunks = [head | {"choices": [each]} for each in choices]
    if with_usage:
        chunks.append(head | {"choices": [], "usage": response["usage"]})
    return b"".join(map(event, chunks)) + b"data: [DONE]\n\n"


def event(value: Any) -> bytes:
    """Return one server-sent event."""
    return b"data: " + json.dumps(value).encode() + b"\n\n"
