"""Support for agents that use OpenAI's Responses API."""

import secrets
from collections.abc import Iterator
from typing import Any, Final

from executor.tasks._agents.protocols.apis import (
    Api,
    Json,
    Translation,
    as_object,
    field,
    function_tools,
    named_events,
    text_of,
    tool_call,
)
from executor.tasks._agents.protocols.protocol import ApiError, invalid, split_thought, unsupported

_UNSUPPORTED_FIELDS: Final = {
    "background": "wait for the response, or stream it",
    "conversation": "send the history as input, or previous_response_id",
    "prompt": "no prompts are stored; send instructions",
    "context_management": "shorten the history in the agent",
    "n": "each response has one answer",
}
_TRANSLATED: Final = frozenset(
    ("input", "instructions", "previous_response_id", "max_output_tokens", "reasoning", "text", "include")
) | {"truncation", "max_tool_calls", "stream_options", "multi_agent", *_UNSUPPORTED_FIELDS}
_ECHOED: Final[Json] = {
    **dict.fromkeys(("instructions", "previous_response_id", "max_output_tokens", "metadata")),
    **{"tools": [], "tool_choice": "auto", "parallel_tool_calls": True},
}
_ROLES: Final = ("user", "assistant", "system", "developer")


class Responses(Api):
    """An adapter between OpenAI's Responses API and Chat Completions, for one trajectory.

    Requests can refer to earlier responses until the trajectory ends.
    """

    def __init__(self) -> None:
        self._translation = Translation("input", self._add)
        self._histories: dict[str, list[Json]] = {}
        self._items: dict[str, Json] = {}

    def to_chat(self, body: Json) -> Json:
        """Translate a Responses API request into a Chat Completions request."""
        for name, why in _UNSUPPORTED_FIELDS.items():
            if body.get(name):
                raise unsupported(name, body[name], why)
        if field(body, "multi_agent", dict, default={}).get("enabled"):
            raise unsupported("multi_agent", body["multi_agent"], "run the sub-agents in the agent")
        if body.get("truncation") not in (None, "disabled"):
            raise unsupported("truncation", body["truncation"], "shorten the history in the agent")
        if (limit := body.get("max_output_tokens")) is not None and not (type(limit) is int and limit > 0):
            raise invalid("max_output_tokens", limit, "an integer of at least 1")
        items: Any = body.get("input")
        items = [{"role": "user", "content": items}] if type(items) is str else items
        messages = self._translation.messages(items)
        if previous := field(body, "previous_response_id", str, default=""):
            messages = _stored(self._histories, previous, "previous_response_id") + messages
        if instructions := field(body, "instructions", str, default=""):
            messages = [{"role": "system", "content": instructions}, *messages]
        text, last = field(body, "text", dict, default={}), items[-1]
        reasoning = field(body, "reasoning", dict, default={})
        if reasoning.get("context") == "current_turn":
            raise unsupported("reasoning.context", "current_turn", "leave earlier reasoning out in the agent")
        is_open = last.get("role") == "assistant" and last.get("status") in ("in_progress", "incomplete")
        return {name: value for name, value in body.items() if name not in _TRANSLATED} | {
            "messages": messages,
            "tools": function_tools(body, ("function",), "parameters"),
            "max_tokens": limit,
            "reasoning_effort": reasoning.get("effort"),
            "response_format": text.get("format"),
            "verbosity": text.get("verbosity"),
            "logprobs": "message.output_text.logprobs" in field(body, "include", list, default=[]),
            "continue_final_message": is_open,
        }

    def _add(self, messages: list[Json], item: Any, place: str) -> None:
        """Append an input item to `messages`, merging a turn's reasoning, text and calls into one message."""
        kind = as_object(item, place).get("type") or ("message" if "role" in item else "item_reference")
        if kind == "message":
            if (role := item.get("role")) not in _ROLES:
                raise invalid(f"{place}.role", role, f"one of {', '.join(_ROLES)}")
            text = text_of(item.get("content"), f"{place}.content")
            last = messages[-1] if messages else {}
            if role == last.get("role") == "assistant" and not split_thought(last["content"])[1]:
                last["content"] += text
            else:
                messages.append({"role": role, "content": text})
        elif kind == "function_call":
            if not messages or messages[-1]["role"] != "assistant":
                messages.append({"role": "assistant", "content": ""})
            call = tool_call(*(field(item, key, str, place) for key in ("call_id", "name", "arguments")))
            messages[-1].setdefault("tool_calls", []).append(call)
        elif kind == "function_call_output":
            text = text_of(item.get("output"), f"{place}.output")
            messages.append(
                {"role": "tool", "tool_call_id": field(item, "call_id", str, place), "content": text}
            )
        elif kind == "reasoning":
            messages.append(
                {"role": "assistant", "content": f"<think>{_reasoning_text(item, place)}</think>"}
            )
        elif kind == "item_reference":
            self._add(messages, _stored(self._items, field(item, "id", str, place), f"{place}.id"), place)
        else:
            raise unsupported(f"{place}.type", kind, "only text and function calls can be trained on")

    def from_chat(self, body: Json, chat: Json, completion: Json) -> Json:
        """Translate a chat completion into a Responses API response, and store it unless `store` is false."""
        (choice,), usage = completion["choices"], completion["usage"]
        is_cut_off = choice["finish_reason"] == "length"
        status = "incomplete" if is_cut_off else "completed"
        response = {
            name: default if body.get(name) is None else body[name] for name, default in _ECHOED.items()
        } | {
            "id": _new_id("resp"),
            "object": "response",
            "created_at": completion["created"],
            "model": completion["model"],
            "status": status,
            "error": None,
            "incomplete_details": {"reason": "max_output_tokens"} if is_cut_off else None,
            "output": list(_output_of(choice, status)),
            "usage": {
                "input_tokens": usage["prompt_tokens"],
                "input_tokens_details": usage["prompt_tokens_details"] | {"cache_write_tokens": 0},
                "output_tokens": usage["completion_tokens"],
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": usage["total_tokens"],
            },
        }
        if body.get("store") is not False:
            history, answer = chat["messages"][bool(body.get("instructions")) :], choice["message"]
            if chat["continue_final_message"]:
                answer = answer | {"content": history.pop()["content"] + (answer["content"] or "")}
            self._histories[response["id"]] = [*history, answer]
            self._items |= {item["id"]: item for item in response["output"]}
        return response

    def from_count(self, num_tokens: int) -> Json:
        """Build the response of the token-counting endpoint."""
        return {"object": "response.input_tokens", "input_tokens": num_tokens}

    def stream(self, body: Json, response: Json) -> bytes:
        """Encode a finished response as server-sent events."""
        begun = response | {"status": "in_progress", "output": [], "usage": None, "incomplete_details": None}
        events: list[Json] = [{"type": name, "response": begun} for name in ("created", "in_progress")]
        for index, item in enumerate(response["output"]):
            events += [each | {"output_index": index} for each in _events_of(item)]
        events.append({"type": response["status"], "response": response})
        return named_events(
            each | {"type": f"response.{each['type']}", "sequence_number": number}
            for number, each in enumerate(events)
        )

    @staticmethod
    def error_body(error: ApiError) -> Json:
        """Format an error as a Responses API body."""
        return {"error": error.body()["error"] | ({"param": "input"} if error.param == "messages" else {})}

    def error_event(self, error: ApiError) -> bytes:
        """Encode an error as a server-sent event."""
        return named_events([self.error_body(error)["error"] | {"type": "error", "sequence_number": 0}])


def _new_id(prefix: str) -> str:
    return f"{prefix}_{secrets.token_hex(12)}"


def _stored(known: dict[str, Any], key: str, param: str) -> Any:
    if key not in known:
        why = f"{param}: {key!r:.60} was not stored by this trajectory; send the history as input."
        raise ApiError(why, code="previous_response_not_found", param=param)
    return known[key]


def _reasoning_text(item: Json, place: str) -> str:
    key = "content" if item.get("content") else "summary"
    parts = enumerate(field(item, key, list, place, []))
    texts = [field(as_object(part, at := f"{place}.{key}[{i}]"), "text", str, at) for i, part in parts]
    if not texts and item.get("encrypted_content"):
        raise unsupported(
            f"{place}.encrypted_content", item["encrypted_content"], "send the thought as content"
        )
    return "".join(texts)


def _output_of(choice: Json, status: str) -> Iterator[Json]:
    thought, text = split_thought(choice["message"]["content"] or "")
    calls = choice["message"].get("tool_calls", ())
    if thought is not None:
        content = [{"type": "reasoning_text", "text": thought}]
        yield {"id": _new_id("rs"), "type": "reasoning", "summary": [], "content": content}
    if text or not calls:
        logprobs = choice["logprobs"]["content"] if choice["logprobs"] else []
        content = [{"type": "output_text", "text": text, "annotations": [], "logprobs": logprobs}]
        yield {
            "id": _new_id("msg"),
            "type": "message",
            "role": "assistant",
            "status": status,
            "content": content,
        }
    for call in calls:
        head = {"id": _new_id("fc"), "type": "function_call", "status": "completed", "call_id": call["id"]}
        yield head | call["function"]


def _events_of(item: Json) -> Iterator[Json]:
    at = {"item_id": item["id"]}
    if item["type"] == "function_call":
        yield {"type": "output_item.added", "item": item | {"arguments": "", "status": "in_progress"}}
        yield at | {"type": "function_call_arguments.delta", "delta": item["arguments"]}
        yield at | {
            "type": "function_call_arguments.done",
            "name": item["name"],
            "arguments": item["arguments"],
        }
    else:
        (part,) = item["content"]
        at |= {"content_index": 0}
        logprobs = {"logprobs": part["logprobs"]} if "logprobs" in part else {}
        yield {"type": "output_item.added", "item": item | {"content": [], "status": "in_progress"}}
        yield at | {"type": "content_part.added", "part": part | {"text": ""} | {key: [] for key in logprobs}}
        yield at | logprobs | {"type": f"{part['type']}.delta", "delta": part["text"]}
        yield at | logprobs | {"type": f"{part['type']}.done", "text": part["text"]}
        yield at | {"type": "content_part.done", "part": part}
    yield {"type": "output_item.done", "item": item}
