"""Support for agents that use Anthropic's Messages API."""

import json
import secrets
from collections.abc import Iterator
from typing import Any, Final

from executor.tasks.agents.protocols.protocol import (
    SEPARATOR,
    WHOLE_HISTORY,
    ApiError,
    ContextFull,
    check_stop,
    decoded,
    invalid,
    split_thought,
    tool_call,
    unsupported,
    without_attribution,
)
from executor.tasks.agents.protocols.tools import (
    Api,
    Json,
    Translation,
    anthropic_tool,
    as_object,
    field,
    named_events,
    text_of,
)

_UNSUPPORTED_FIELDS: Final = {
    "thread": WHOLE_HISTORY,
    "mcp_servers": "connect to them in the agent",
    "container": "only functions that the agent runs itself can be called",
    "n": "each message has one answer",
}
_TRANSLATED: Final = frozenset(
    (
        "system",
        "stop_sequences",
        "thinking",
        "output_config",
        "cache_control",
        "context_management",
        "diagnostics",
        *_UNSUPPORTED_FIELDS,
    )
)
_ROLES: Final = ("user", "assistant", "system")
_ERROR_TYPES: Final = {401: "authentication_error", 404: "not_found_error", 413: "request_too_large"}
_STOP_REASONS: Final = {"length": "max_tokens", "tool_calls": "tool_use", "stop": "end_turn"}


class Messages(Api):
    """Translates between Anthropic's Messages API and Chat Completions.

    Reasoning is returned as a separate block only if the request enables thinking.
    """

    def __init__(self) -> None:
        self._translation = Translation("messages", _add)

    def to_chat(self, body: Json) -> Json:
        """Translate a Messages request to Chat Completions. A final assistant message acts as a prefill."""
        for name, why in _UNSUPPORTED_FIELDS.items():
            if body.get(name):
                raise unsupported(name, body[name], why)
        if token := field(body, "resumption", dict, default={}).get("token"):
            raise unsupported("resumption.token", token, WHOLE_HISTORY)
        edits = field(
            field(body, "context_management", dict, default={}), "edits", list, "context_management", []
        )
        if any(as_object(edit, "context_management.edits").get("keep") != "all" for edit in edits):
            raise unsupported("context_management.edits", edits, "shorten the history in the agent")
        messages = self._translation.messages(body.get("messages"))
        if system := text_of(without_attribution(body.get("system") or ""), "system"):
            messages = [{"role": "system", "content": system}, *messages]
        choice, output = (field(body, name, dict, default={}) for name in ("tool_choice", "output_config"))
        thinking = field(body, "thinking", dict, default={})
        variables = {"enable_thinking": _thinking_enabled(body)} if thinking else {}
        return {name: value for name, value in body.items() if name not in _TRANSLATED} | {
            "messages": messages,
            "tools": [
                anthropic_tool(each, f"tools[{i}]")
                for i, each in enumerate(field(body, "tools", list, default=[]))
            ],
            "tool_choice": choice.get("type"),
            "parallel_tool_calls": not choice.get("disable_parallel_tool_use"),
            "stop": check_stop("stop_sequences", body.get("stop_sequences")),
            "chat_template_kwargs": variables | field(body, "chat_template_kwargs", dict, default={}),
            "thinking.budget_tokens": thinking.get("budget_tokens"),
            "reasoning_effort": output.get("effort"),
            "response_format": output.get("format"),
            "continue_final_message": bool(messages) and messages[-1]["role"] == "assistant",
        }

    def from_chat(self, body: Json, chat: Json, completion: Json) -> Json:
        """Translate a chat completion to a Messages API response."""
        (choice,), usage = completion["choices"], completion["usage"]
        text = choice["message"]["content"] or ""
        thought, text = split_thought(text) if _thinking_enabled(body) else (None, text)
        blocks: list[Json] = []
        if thought is not None:
            blocks.append({"type": "thinking", "thinking": thought, "signature": "unsigned"})
        calls = choice["message"].get("tool_calls", ())
        if text or not calls:
            blocks.append({"type": "text", "text": text})
        for call in calls:
            name, arguments = call["function"]["name"], decoded(call["function"]["arguments"])
            # The API cannot represent arguments that are not a JSON object.
            arguments = (
                arguments if isinstance(arguments, dict) else {"INVALID_JSON": call["function"]["arguments"]}
            )
            blocks.append({"type": "tool_use", "id": call["id"], "name": name, "input": arguments})
        stop = None if calls else choice.get("stop_reason")
        cached = usage["prompt_tokens_details"]["cached_tokens"]
        return {
            "id": f"msg_{secrets.token_hex(12)}",
            "type": "message",
            "role": "assistant",
            "model": completion["model"],
            "content": blocks,
            "stop_reason": "stop_sequence" if stop else _STOP_REASONS[choice["finish_reason"]],
            "stop_sequence": stop,
            "usage": {
                "input_tokens": usage["prompt_tokens"] - cached,
                "cache_read_input_tokens": cached,
                "cache_creation_input_tokens": 0,
                "output_tokens": usage["completion_tokens"],
            },
        }

    def waiting_event(self, body: Json, key: str, num_sent: int) -> bytes:
        """Encode a `ping` event, which keeps the stream alive while the response is being generated."""
        return named_events([{"type": "ping"}])

    def stream(self, body: Json, response: Json, num_sent: int = 0) -> bytes:
        """Encode a complete response as Messages API server-sent events."""
        ending = {key: response[key] for key in ("stop_reason", "stop_sequence")}
        begun = (
            response
            | dict.fromkeys(ending)
            | {"content": [], "usage": response["usage"] | {"output_tokens": 0}}
        )
        events: list[Json] = [{"type": "message_start", "message": begun}]
        for index, block in enumerate(response["content"]):
            events += [each | {"index": index} for each in _events_of(block)]
        events += [
            {"type": "message_delta", "delta": ending, "usage": response["usage"]},
            {"type": "message_stop"},
        ]
        return named_events(events)

    @staticmethod
    def error_body(error: ApiError) -> Json:
        """Return an error's response body in Anthropic's format.

        A context overflow uses Anthropic's exact wording, because agents match on it. A request with the
        unsupported `thread` field gets the error code that makes Anthropic's SDK resend the full history.
        """
        text = str(error)
        if isinstance(error, ContextFull):
            text = f"prompt is too long: {error.num_tokens} tokens > {error.limit - 1} maximum"
        kind = _ERROR_TYPES.get(error.status, "api_error" if error.status >= 500 else "invalid_request_error")
        details = {"details": {"error_code": "thread_unsupported_request"}} if error.param == "thread" else {}
        return {"type": "error", "error": {"type": kind, "message": text, **details}}

    def error_event(self, error: ApiError) -> bytes:
        """Encode an error as a Messages API server-sent event."""
        return named_events([self.error_body(error)])


def _thinking_enabled(body: Json) -> bool:
    return (body.get("thinking") or {}).get("type") not in (None, "disabled")


def _add(messages: list[Json], item: Any, place: str) -> None:
    """Translate one Anthropic message and append the result to `messages`.

    Each tool result becomes a separate message, before the user's text.
    """
    if (role := as_object(item, place).get("role")) not in _ROLES:
        raise invalid(f"{place}.role", role, f"one of {', '.join(_ROLES)}")
    if role == "system":
        _add_system(messages, item, place)
        return
    if type(content := item.get("content")) is str:
        messages.append({"role": role, "content": content})
        return
    message: Json = {"role": role}
    texts: list[str] = []
    before = len(messages)
    for index, block in enumerate(field(item, "content", list, place)):
        at = f"{place}.content[{index}]"
        if (kind := as_object(block, at).get("type")) == "text":
            texts.append(field(block, "text", str, at))
        elif (kind, role) == ("thinking", "assistant"):
            texts.append(f"<think>{field(block, 'thinking', str, at)}</think>")
        elif (kind, role) == ("tool_use", "assistant"):
            given = field(block, "input", dict, at)
            arguments = given["INVALID_JSON"] if given.keys() == {"INVALID_JSON"} else json.dumps(given)
            call = tool_call(field(block, "id", str, at), field(block, "name", str, at), arguments)
            message.setdefault("tool_calls", []).append(call)
        elif (kind, role) == ("tool_result", "user"):
            result = {"role": "tool", "tool_call_id": field(block, "tool_use_id", str, at)}
            text = text_of(block.get("content") or "", f"{at}.content")
            messages.append(result | {"content": text, "is_error": bool(block.get("is_error"))})
        else:
            raise unsupported(
                f"{at}.type", kind, f"a message of the {role} has only text and function calls here"
            )
    if any(texts) or len(messages) == before:
        messages.append(message | {"content": "".join(texts)})


def _add_system(messages: list[Json], item: Json, place: str) -> None:
    if item.get("clear_at") not in (None, "never"):
        raise unsupported(f"{place}.clear_at", item["clear_at"], "remove the message in the agent")
    if item.get("output_config"):
        raise unsupported(f"{place}.output_config", item["output_config"], "set it for the whole request")
    if text := text_of(without_attribution(item.get("content")), f"{place}.content"):
        messages.append({"role": "system", "content": text, SEPARATOR: ""})


def _events_of(block: Json) -> Iterator[Json]:
    if block["type"] == "tool_use":
        empty: Json = {"input": {}}
        deltas = [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
    else:
        empty = {key: "" for key in block if key != "type"}
        deltas = [{"type": f"{key}_delta", key: block[key]} for key in empty]
    yield {"type": "content_block_start", "content_block": block | empty}
    yield from ({"type": "content_block_delta", "delta": delta} for delta in deltas)
    yield {"type": "content_block_stop"}
