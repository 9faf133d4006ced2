"""The base class of API adapters, and conversion of agents' tool definitions to Chat Completions functions."""

import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from executor.tasks.agents.protocols import protocol
from executor.tasks.agents.protocols.protocol import ApiError, decoded, invalid, tool_call, unsupported

Json = dict[str, Any]

SEPARATOR: Final = "__"
"""What joins a namespace and a function's name, as in vLLM."""
_TEXT: Final = {"type": "string"}
_NUMBER: Final = {"type": "integer"}


class Api:
    """A per-trajectory adapter between an agent's API and Chat Completions. This base class changes nothing."""

    def to_chat(self, body: Json) -> Json:
        """Translate a request body to Chat Completions format, or raise `ApiError`."""
        return body

    def from_chat(self, body: Json, chat: Json, completion: Json) -> Json:
        """Translate a chat completion to this API's response format.

        Args:
            body: The original request.
            chat: The request in Chat Completions format.
        """
        return completion

    def from_count(self, num_tokens: int) -> Json:
        """Return the response body for a token counting request."""
        return {"input_tokens": num_tokens}

    def waiting_event(self, body: Json, key: str, num_sent: int) -> bytes:
        """Encode an empty server-sent event as a keep-alive. An SSE comment would not reset clients' idle timers.

        Args:
            key: The random part of the coming response's id.
            num_sent: The number of such events before this one.
        """
        choice = {"index": 0, "delta": {}, "finish_reason": None}
        head = {"id": f"chatcmpl-{key}", "object": "chat.completion.chunk", "created": int(time.time())}
        return protocol.event(head | {"model": body.get("model") or protocol.MODEL, "choices": [choice]})

    def stream(self, body: Json, response: Json, num_sent: int = 0) -> bytes:
        """Encode a complete response as server-sent events, which follow `num_sent` keep-alive events."""
        return protocol.as_stream(response, protocol.wants_usage(body))

    @staticmethod
    def error_body(error: ApiError) -> Json:
        """Return an error's response body in this API's format."""
        return error.body()

    def error_event(self, error: ApiError) -> bytes:
        """Encode an error as a server-sent event, for a stream that has already started."""
        return protocol.event(error.body())


class Translation:
    """Translates the conversation items of an API request to Chat Completions messages.

    Agents resend their history with each call, so the items shared with the previous request are translated
    only once.

    Args:
        add: Appends an item's messages to a list, given the item and its path in the request.
    """

    def __init__(self, name: str, add: Callable[[list[Json], Any, str], None]) -> None:
        self._name, self._add = name, add
        self._items: list[Any] = []
        self._messages: list[Json] = []

    def messages(self, items: Any) -> list[Json]:
        """Translate a request's items to Chat Completions messages, or raise `ApiError`."""
        protocol.check_messages(self._name, items)
        known = len(self._items) if items[: len(self._items)] == self._items else 0
        messages = self._messages.copy() if known else []
        for index in range(known, len(items)):
            self._add(messages, items[index], f"{self._name}[{index}]")
        # Do not cache a trailing assistant message, which later items may extend.
        if messages and messages[-1]["role"] != "assistant":
            self._items, self._messages = items, messages
        return messages


def field(holder: Mapping[str, Any], key: str, kind: type, place: str = "", default: Any = None) -> Any:
    """Return `holder[key]`, or `default` if that is missing or null.

    Raises:
        ApiError: If the result is not of type `kind`.
    """
    value = default if holder.get(key) is None else holder[key]
    if type(value) is not kind:
        wanted = {str: "a string", dict: "an object", list: "a list"}
        raise invalid(f"{place}.{key}" if place else key, value, wanted[kind])
    return value


def as_object(value: Any, place: str) -> Json:
    """Return `value` if it is a JSON object, and raise `ApiError` otherwise."""
    if type(value) is not dict:
        raise invalid(place, value, "an object")
    return value


def text_of(content: Any, place: str) -> str:
    """Return message content as one string, or raise `ApiError` for non-text parts such as images."""
    if type(content) is str:
        return content
    if type(content) is not list:
        raise invalid(place, content, "a string or a list of text parts")
    texts: list[str] = []
    for index, part in enumerate(content):
        at = f"{place}[{index}]"
        if (kind := as_object(part, at).get("type")) not in ("text", "input_text", "output_text"):
            raise unsupported(f"{at}.type", kind, "only text can be trained on")
        texts.append(field(part, "text", str, at))
    return "".join(texts)


def named_events(events: Iterable[Json]) -> bytes:
    """Encode events as server-sent events, each named after its `type` field."""
    return "".join(f"event: {each['type']}\ndata: {json.dumps(each)}\n\n" for each in events).encode()


def _object(*required: str, **properties: Json) -> Json:
    return {"type": "object", "properties": properties, "required": list(required)}


def _list(items: Json) -> Json:
    return {"type": "array", "items": items}


def _choice(*values: str) -> Json:
    return {"type": "string", "enum": list(values)}


_EDITS: Final = {
    "path": _TEXT,
    "view_range": _list(_NUMBER),
    "file_text": _TEXT,
    "old_str": _TEXT,
    "new_str": _TEXT,
    "insert_line": _NUMBER,
    "insert_text": _TEXT,
}
_EDIT_COMMANDS: Final = ("view", "create", "str_replace", "insert")
_ANTHROPICS: Final = {
    "bash": (
        "Run a command in a bash session, or restart it.",
        _object(command=_TEXT, restart={"type": "boolean"}),
    ),
    "text_editor": (
        "View, create or edit a text file.",
        _object("command", "path", command=_choice(*_EDIT_COMMANDS), **_EDITS),
    ),
    "memory": (
        "View, create, edit, delete or rename your notes, which are files in /memories.",
        _object(
            "command",
            command=_choice(*_EDIT_COMMANDS, "delete", "rename"),
            old_path=_TEXT,
            new_path=_TEXT,
            **_EDITS,
        ),
    ),
}
"""The description and schema of each tool that Anthropic's API defines, by its type without the date."""


class _OpenAiTool(NamedTuple):
    """A built-in tool of OpenAI's Responses API. `key` names the field that holds a call's arguments."""

    key: str
    description: str = ""
    parameters: Json | None = None


OPENAIS: Final = {
    "shell": _OpenAiTool(
        "action", "Run shell commands.", _object("commands", commands=_list(_TEXT), timeout_ms=_NUMBER)
    ),
    "local_shell": _OpenAiTool(
        "action",
        "Run a program with its arguments.",
        _object("type", "command", "env", type=_choice("exec"), command=_list(_TEXT), env={"type": "object"}),
    ),
    "apply_patch": _OpenAiTool(
        "operation",
        "Create, update or delete a file. In the diff, a line starts with +, - or a space, and a hunk with @@.",
        _object(
            "type", "path", type=_choice("create_file", "update_file", "delete_file"), path=_TEXT, diff=_TEXT
        ),
    ),
    "tool_search": _OpenAiTool("arguments"),
}


class Offered(NamedTuple):
    """A tool that an agent's request offers, with the function definition that represents it in the prompt.

    Attributes:
        kind: `function`, `custom`, or the type of one of OpenAI's built-in tools (`OPENAIS`).
    """

    function: Json
    kind: str = "function"
    namespace: str = ""


def anthropic_tool(tool: Any, place: str) -> Json:
    """Describe a tool of Anthropic's Messages API as a function, or raise `ApiError`."""
    if (kind := as_object(tool, place).get("type")) in (None, "custom"):
        return _function(tool, place, tool.get("description"), tool.get("input_schema"))
    if (known := _ANTHROPICS.get(str(kind).rpartition("_")[0])) is None:
        raise _runs_elsewhere(place, kind)
    return _function(tool, place, *known)


def openai_tools(tool: Any, place: str, namespace: str = "") -> Iterator[Offered]:
    """Yield the tools in one entry of a Responses API request's `tools`, or raise `ApiError`."""
    kind = as_object(tool, place).get("type")
    if kind == "namespace" and not namespace:
        for index, each in enumerate(field(tool, "tools", list, place)):
            yield from openai_tools(each, f"{place}.tools[{index}]", field(tool, "name", str, place))
    elif kind in ("function", "custom"):
        named = tool | {"name": joined(namespace, field(tool, "name", str, place))}
        plain = _function(named, place, tool.get("description"), tool.get("parameters"))
        yield Offered(_custom_function(named, place) if kind == "custom" else plain, kind, namespace)
    elif isinstance(kind, str) and kind in OPENAIS and _runs_in_agent(tool):
        _, description, parameters = OPENAIS[kind]
        own = tool.get("description", description), tool.get("parameters", parameters)
        yield Offered(_function({"name": kind}, place, *own), kind)
    else:
        raise _runs_elsewhere(place, kind)


def _custom_function(tool: Json, place: str) -> Json:
    """Describe one of OpenAI's custom tools, whose input is free text, as a function of one string."""
    form = field(tool, "format", dict, place, {})
    grammar = field(form, "grammar", dict, f"{place}.format", form)
    text = _TEXT
    if definition := grammar.get("definition"):
        text = _TEXT | {"description": f"It must follow this {grammar.get('syntax')} grammar:\n{definition}"}
    return _function(tool, place, tool.get("description"), _object("input", input=text))


def custom_arguments(text: str) -> str:
    """Wrap the free-text input of an OpenAI custom tool as JSON function arguments, `{"input": text}`."""
    return json.dumps({"input": text}, ensure_ascii=False)


def custom_input(arguments: str) -> str:
    """Extract an OpenAI custom tool's free-text `input` from JSON `arguments`, or return them unchanged if absent."""
    found = decoded(arguments)
    return found["input"] if isinstance(found, dict) and isinstance(found.get("input"), str) else arguments


def joined(namespace: str, name: str) -> str:
    """Return the tool name that the model sees: `name`, prefixed with `namespace` unless that is empty."""
    return f"{namespace}{SEPARATOR}{name}" if namespace else name


def _runs_in_agent(tool: Json) -> bool:
    if tool["type"] == "tool_search":
        return tool.get("execution") == "client"
    return field(tool, "environment", dict, default={}).get("type", "local") == "local"


def _function(tool: Json, place: str, description: Any, parameters: Any) -> Json:
    function = {
        "name": field(tool, "name", str, place),
        "description": description,
        "parameters": parameters,
        "strict": tool.get("strict") or None,
    }
    return {"type": "function", "function": {key: each for key, each in function.items() if each is not None}}


def _runs_elsewhere(place: str, kind: Any) -> ApiError:
    return unsupported(f"{place}.type", kind, "only tools that the agent runs itself, on text, can be called")


class ChatCompletions(Api):
    """The Chat Completions adapter, which presents OpenAI's custom (free-text) tools to the model as functions."""

    def to_chat(self, body: Json) -> Json:
        """Rewrite a request's custom (free-text) tools, and earlier calls to them, as ordinary functions."""
        if not _custom_tools(body) or not isinstance(body.get("messages"), list):
            return body
        tools = [
            _custom_function(field(each, "custom", dict, at := f"tools[{index}]"), at)
            if _is_custom(each)
            else each
            for index, each in enumerate(body["tools"])
        ]
        return body | {"tools": tools, "messages": list(map(_with_function_calls, body["messages"]))}

    def from_chat(self, body: Json, chat: Json, completion: Json) -> Json:
        """Return the completion with the model's calls to custom tools converted back from function calls."""
        names = {each["custom"]["name"] for each in _custom_tools(body)}

        def own_form(call: Json) -> Json:
            if (name := call["function"]["name"]) not in names:
                return call
            custom = {"name": name, "input": custom_input(call["function"]["arguments"])}
            return {"id": call["id"], "type": "custom", "custom": custom}

        choices = [
            each | {"message": each["message"] | {"tool_calls": list(map(own_form, calls))}}
            if (calls := each["message"].get("tool_calls"))
            else each
            for each in completion["choices"]
        ]
        return completion | {"choices": choices}


def _is_custom(value: Any) -> bool:
    return isinstance(value, dict) and value.get("type") == "custom"


def _custom_tools(body: Json) -> list[Json]:
    return list(filter(_is_custom, tools)) if isinstance(tools := body.get("tools"), list) else []


def _with_function_calls(message: Any) -> Any:
    if not (isinstance(message, dict) and isinstance(calls := message.get("tool_calls"), list)):
        return message
    return message | {"tool_calls": [_as_function_call(each) if _is_custom(each) else each for each in calls]}


def _as_function_call(call: Json) -> Json:
    custom = field(call, "custom", dict, "tool_calls")
    name, text = (field(custom, key, str, "tool_calls.custom") for key in ("name", "input"))
    return tool_call(field(call, "id", str, "tool_calls"), name, custom_arguments(text))
