"""Support for agents that use OpenAI's Responses API."""

import json
import secrets
import time
from collections.abc import Iterable, Iterator
from typing import Any, Final

from executor.tasks.agents.protocols.protocol import (
    MODEL,
    ApiError,
    decoded,
    invalid,
    split_thought,
    tool_call,
    unsupported,
)
from executor.tasks.agents.protocols.tools import (
    OPENAIS,
    Api,
    Json,
    Offered,
    Translation,
    as_object,
    custom_arguments,
    custom_input,
    field,
    joined,
    named_events,
    openai_tools,
    text_of,
)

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
_CALLS: Final = {"function_call": "function", "custom_tool_call": "custom"} | {
    f"{kind}_call": kind for kind in OPENAIS
}
"""The kind of tool for each type of item that calls one."""
_OUTPUTS: Final = ("tool_search_output", *(f"{each}_output" for each in _CALLS))
_ROLES: Final = ("user", "assistant", "system", "developer")


class Responses(Api):
    """An adapter between OpenAI's Responses API and Chat Completions, for one trajectory.

    Requests can refer to earlier responses until the trajectory ends.
    """

    def __init__(self) -> None:
        self._translation = Translation("input", self._add)
        self._histories: dict[str, list[Json]] = {}
        self._items: dict[str, Json] = {}
        self._found: dict[str, Offered] = {}
        """The tools that the agent's tool searches have returned, by their function's name."""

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
            "tools": [each.function for each in self._tools(body).values()],
            "tools.web_search": next(
                filter(_is_offline_search, field(body, "tools", list, default=[])), None
            ),
            "max_tokens": limit,
            "reasoning_effort": reasoning.get("effort"),
            "response_format": text.get("format"),
            "verbosity": text.get("verbosity"),
            "logprobs": "message.output_text.logprobs" in field(body, "include", list, default=[]),
            "continue_final_message": is_open,
        }

    def _tools(self, body: Json) -> dict[str, Offered]:
        """Return the tools that the model may call, keyed by the function name that the prompt gives each."""
        given = enumerate(field(body, "tools", list, default=[]))
        offered = _by_name(
            each
            for i, tool in given
            if not _is_offline_search(tool)
            for each in openai_tools(tool, f"tools[{i}]")
        )
        return offered | self._found if "tool_search" in offered else offered

    def _add(self, messages: list[Json], item: Any, place: str) -> None:
        """Append an input item to `messages`, merging a turn's reasoning, text and calls into one message."""
        kind = as_object(item, place).get("type") or ("message" if "role" in item else "item_reference")
        if not isinstance(kind, str):
            raise invalid(f"{place}.type", kind, "a string")
        if kind == "message":
            if (role := item.get("role")) not in _ROLES:
                raise invalid(f"{place}.role", role, f"one of {', '.join(_ROLES)}")
            text = text_of(item.get("content"), f"{place}.content")
            last = messages[-1] if messages else {}
            if role == last.get("role") == "assistant" and not split_thought(last["content"])[1]:
                last["content"] += text
            else:
                messages.append({"role": role, "content": text})
        elif kind in _CALLS:
            if not messages or messages[-1]["role"] != "assistant":
                messages.append({"role": "assistant", "content": ""})
            messages[-1].setdefault("tool_calls", []).append(_function_call(item, _CALLS[kind], place))
        elif kind in _OUTPUTS:
            call_id = field(item, "call_id", str, place, item.get("id") if kind.startswith("local") else None)
            messages.append({"role": "tool", "tool_call_id": call_id, "content": self._result(item, place)})
        elif kind == "reasoning":
            messages.append(
                {"role": "assistant", "content": f"<think>{_reasoning_text(item, place)}</think>"}
            )
        elif kind == "item_reference":
            self._add(messages, _stored(self._items, field(item, "id", str, place), f"{place}.id"), place)
        else:
            raise unsupported(f"{place}.type", kind, "only text and function calls can be trained on")

    def _result(self, item: Json, place: str) -> str:
        """Return the text of a tool result. If it is a tool search's result, also make the found tools callable."""
        if item["type"] == "tool_search_output":
            tools = enumerate(field(item, "tools", list, place))
            found = _by_name(each for i, tool in tools for each in openai_tools(tool, f"{place}.tools[{i}]"))
            self._found |= found
            return json.dumps(list(found))
        if item["type"] == "shell_call_output":
            return json.dumps(field(item, "output", list, place), ensure_ascii=False)
        if item["type"] == "apply_patch_call_output":
            return field(item, "output", str, place, "") or field(item, "status", str, place)
        return text_of(item.get("output"), f"{place}.output")

    def from_chat(self, body: Json, chat: Json, completion: Json) -> Json:
        """Translate a chat completion into a Responses API response, and store it unless `store` is false."""
        (choice,), usage = completion["choices"], completion["usage"]
        is_cut_off = choice["finish_reason"] == "length"
        status = "incomplete" if is_cut_off else "completed"
        response = _begun(body, completion["id"].partition("-")[2]) | {
            "status": status,
            "incomplete_details": {"reason": "max_output_tokens"} if is_cut_off else None,
            "output": list(_output_of(choice, status, self._tools(body))),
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

    def waiting_event(self, body: Json, key: str, num_sent: int) -> bytes:
        """Encode a keep-alive event: `response.created` if `num_sent` is 0, and `response.in_progress` afterwards."""
        return _numbered(
            [{"type": "in_progress" if num_sent else "created", "response": _begun(body, key)}], num_sent
        )

    def stream(self, body: Json, response: Json, num_sent: int = 0) -> bytes:
        """Encode a finished response as server-sent events."""
        begun = _begun(body, response["id"].removeprefix("resp_"))
        events: list[Json] = [
            {"type": name, "response": begun} for name in ("created", "in_progress")[num_sent:]
        ]
        for index, item in enumerate(response["output"]):
            events += [each | {"output_index": index} for each in _events_of(item)]
        return _numbered([*events, {"type": response["status"], "response": response}], num_sent)

    @staticmethod
    def error_body(error: ApiError) -> Json:
        """Format an error as a Responses API body."""
        return {"error": error.body()["error"] | ({"param": "input"} if error.param == "messages" else {})}

    def error_event(self, error: ApiError) -> bytes:
        """Encode an error as a server-sent event."""
        return named_events([self.error_body(error)["error"] | {"type": "error", "sequence_number": 0}])


def _is_offline_search(tool: Any) -> bool:
    """Return whether a tool searches only the server's own cache of the web, as the Codex CLI's does by default.

    Libra has no such cache, so the model is not offered that tool.
    """
    return (
        isinstance(tool, dict)
        and tool.get("type") == "web_search"
        and tool.get("external_web_access") is False
    )


def _by_name(tools: Iterable[Offered]) -> dict[str, Offered]:
    return {each.function["function"]["name"]: each for each in tools}


def _begun(body: Json, key: str) -> Json:
    """Return the initial Responses API object of a stream, which has no output yet."""
    return {name: default if body.get(name) is None else body[name] for name, default in _ECHOED.items()} | {
        "id": f"resp_{key}",
        "object": "response",
        "created_at": int(time.time()),
        "model": body.get("model") or MODEL,
        "status": "in_progress",
        "output": [],
        **dict.fromkeys(("error", "incomplete_details", "usage")),
    }


def _numbered(events: Iterable[Json], first: int) -> bytes:
    return named_events(
        each | {"type": f"response.{each['type']}", "sequence_number": number}
        for number, each in enumerate(events, first)
    )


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


def _output_of(choice: Json, status: str, tools: dict[str, Offered]) -> Iterator[Json]:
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
        head = {"id": _new_id("fc"), "status": "completed", "call_id": call["id"]}
        yield head | _call_item(call["function"], tools.get(call["function"]["name"]))


def _call_item(function: Json, tool: Offered | None) -> Json:
    """Convert the model's function call to a Responses API item of the tool's type, or a function call if unknown."""
    name, arguments = function["name"], function["arguments"]
    kind, namespace = (tool.kind, tool.namespace) if tool else ("function", "")
    if kind in OPENAIS and isinstance(given := decoded(arguments), dict):
        execution = {"execution": "client"} if kind == "tool_search" else {}
        return {"type": f"{kind}_call", OPENAIS[kind].key: given, **execution}
    named = {
        "name": name.removeprefix(joined(namespace, "")),
        **({"namespace": namespace} if namespace else {}),
    }
    if kind == "custom":
        return named | {"type": "custom_tool_call", "input": custom_input(arguments)}
    return named | {"type": "function_call", "arguments": arguments}


def _function_call(item: Json, kind: str, place: str) -> Json:
    """Convert a Responses API tool call from the request's history to a Chat Completions function call."""
    call_id = field(item, "call_id", str, place)
    if kind in OPENAIS:
        given = field(item, OPENAIS[kind].key, dict, place)
        # Clients send the fields that the model left out as null.
        return tool_call(
            call_id, kind, json.dumps({key: each for key, each in given.items() if each is not None})
        )
    name = joined(field(item, "namespace", str, place, ""), field(item, "name", str, place))
    if kind == "custom":
        return tool_call(call_id, name, custom_arguments(field(item, "input", str, place)))
    return tool_call(call_id, name, field(item, "arguments", str, place))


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
    elif item["type"] == "custom_tool_call":
        yield {"type": "output_item.added", "item": item | {"input": "", "status": "in_progress"}}
        yield at | {"type": "custom_tool_call_input.delta", "delta": item["input"]}
        yield at | {"type": "custom_tool_call_input.done", "input": item["input"]}
    elif item["type"] in _CALLS:
        yield {"type": "output_item.added", "item": item | {"status": "in_progress"}}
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
