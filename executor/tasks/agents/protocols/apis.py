"""Translation of agents' APIs to and from Chat Completions, so that every API yields the same tokens."""

import json
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from executor.tasks.agents.protocols import protocol
from executor.tasks.agents.protocols.protocol import ApiError, invalid, unsupported

Json = dict[str, Any]


class Api:
    """The base class for the adapters of APIs, which passes Chat Completions through. Each trajectory has its own."""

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
        """Encode a server-sent event without content. Clients' idle timers ignore mere comments.

        Args:
            key: The random part of the coming response's id.
            num_sent: The number of such events before this one.
        """
        choice = {"index": 0, "delta": {}, "finish_reason": None}
        head = {"id": f"chatcmpl-{key}", "object": "chat.completion.chunk", "created": int(time.time())}
        return protocol.event(head | {"model": body.get("model") or protocol.MODEL, "choices": [choice]})

    def stream(self, body: Json, response: Json, num_sent: int = 0) -> bytes:
        """Encode a complete response as the server-sent events that follow `num_sent` waiting events."""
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
        wanted = {
            str: "a string",
            dict: "an object",
            list: "a list",
            int: "an integer",
            bool: "true or false",
        }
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


def tool_call(call_id: str, name: str, arguments: str) -> Json:
    """Return an item of an assistant message's `tool_calls`."""
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


def named_events(events: Iterable[Json]) -> bytes:
    """Encode events as server-sent events, each named after its `type` field."""
    return "".join(f"event: {each['type']}\ndata: {json.dumps(each)}\n\n" for each in events).encode()
