"""Conversion of Claude Code, ATIF, Responses API and request logs to OpenAI-style messages."""

import hashlib
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Final, cast

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.messages import BadMessage, decoded, is_message, text_of

_Json = dict[str, Any]

CLAUDE_CODE: Final = "Claude Code log"
ATIF: Final = "ATIF trajectory"
RESPONSES: Final = "Responses API log"
READ_KEYS: Final = (
    *("schema_version", "steps", "agent", "responses_create_params", "response", "instructions"),
    *("session_id", "conversation_id"),
)
"""The keys to read from each log record, in addition to those in the column mapping."""

_CLAUDE_KEYS: Final = frozenset(("sessionId", "leafUuid", "parentUuid", "snapshot", "parent_tool_use_id"))


def agent_format(record: Any) -> str | None:
    """Return the log record's format name if it is Claude Code, ATIF or Responses API, or else None."""
    if not isinstance(record, dict):
        return None
    is_stream = value_at(record, "subtype") == "init" and value_at(record, "session_id")
    if (
        "type" in record
        and not is_message(record)
        and (is_stream or any(key in record for key in _CLAUDE_KEYS))
    ):
        return CLAUDE_CODE
    steps = _list(record, "steps")
    if str(value_at(record, "schema_version")).startswith("ATIF") or (steps and value_at(steps[0], "source")):
        return ATIF
    output = _list(record, "response.output") or _list(record, "output")
    has_items = any(
        _kind(item) in ("message", "reasoning") or _kind(item).endswith("_call") for item in output
    )
    return RESPONSES if has_items or "responses_create_params" in record else None


def _at(record: Any, path: str) -> Any:
    """Return the value at a dotted path, decoding JSON strings as stored in Parquet and CSV files."""
    found = value_at(record, path)
    first, _, rest = path.partition(".")
    return decoded(value_at(decoded(value_at(record, first)), rest) if found is None and rest else found)


def _list(record: Any, path: str) -> list[Any]:
    return items_of(_at(record, path))


def _kind(item: Any) -> str:
    return str(value_at(item, "type") or "")


def claude_sessions(entries: Iterable[Any], seen: set[str]) -> dict[str, list[_Json]]:
    """Group Claude Code log entries into one message list per session or subagent.

    A response is logged as one line per content block, all with the same id. Only the last line has the final
    usage.

    Args:
        seen: The UUIDs of the entries read so far, updated in place. A resumed session repeats earlier
            entries.
    """
    sessions: dict[str, list[_Json]] = {}
    responses: dict[str, _Json] = {}
    branches: dict[str, str] = {}
    for entry in entries:
        uuid = text_of(value_at(entry, "uuid"))
        branch = text_of(value_at(entry, "agentId") or value_at(entry, "parent_tool_use_id"))
        if value_at(entry, "isSidechain") is True:
            branch = branches[uuid] = branch or branches.get(text_of(value_at(entry, "parentUuid")), uuid)
        message = _at(entry, "message")
        if not is_message(message) or message.get("model") == "<synthetic>" or uuid in seen:
            continue
        seen.update([uuid] if uuid else [])
        messages = sessions.setdefault(
            "/".join(filter(None, (text_of(value_at(entry, "sessionId")), branch))), []
        )
        content = message.get("content")
        parts = items_of(content) or [{"text": text_of(content)}]
        message = message | {"content": list(parts), "timestamp": value_at(entry, "timestamp")}
        key = (
            text_of(message.get("id") or value_at(entry, "requestId")) if _kind(entry) == "assistant" else ""
        )
        if (first := responses.setdefault(key, message) if key else message) is message:
            messages.append(message)
            continue
        first["content"] += parts
        if (value_at(message, "usage.output_tokens") or 0) >= (value_at(first, "usage.output_tokens") or 0):
            first["usage"] = message.get("usage")
        if messages and messages[-1] is first:
            first["timestamp"] = message["timestamp"]
    return sessions


def from_atif(record: _Json) -> _Json:
    """Return an ATIF agent trajectory with its steps converted to OpenAI-style `messages`.

    Raises:
        BadMessage: If a step has no source.
    """
    messages: list[_Json] = []
    for number, step in enumerate(_list(record, "steps"), 1):
        if not isinstance(source := value_at(step, "source"), str):
            raise BadMessage(f"step {number} has no source")
        calls = [
            {"name": value_at(call, "function_name"), "arguments": value_at(call, "arguments")}
            for call in _list(step, "tool_calls")
        ]
        usage = {
            f"{kind}_tokens": _at(step, f"metrics.{kind}_tokens")
            or len(_list(step, f"metrics.{kind}_token_ids"))
            for kind in ("prompt", "completion")
        }
        message = {key: step.get(key) for key in ("reasoning_content", "timestamp")}
        message |= {"role": source, "content": step.get("message"), "tool_calls": calls, "usage": usage}
        messages.append(message | {"is_demo": step.get("is_copied_context")})
        messages += map(_as_result, _list(step, "observation.results"))
    tools = _list(record, "agent.tool_definitions")
    return {"trajectory_id": record.get("session_id")} | record | {"messages": messages, "tools": tools}


def _as_result(result: Any) -> _Json:
    fields: _Json = result if isinstance(result, dict) else {"content": result}  # pyright: ignore[reportUnknownVariableType]
    return fields | {"role": "tool"}


def from_responses(record: _Json) -> _Json:
    """Return a Responses API log record with its input and output converted to chat `messages`.

    Assistant messages in the input count as part of the prompt.
    """
    request = _at(record, "responses_create_params") or record
    response = _at(record, "response") or record
    if isinstance(usage := _at(response, "usage"), dict):
        counts = {key: _as_count(value) for key, value in cast(_Json, usage).items()}
        response = response | {"usage": counts}
        record = record | {"response": response} if _at(record, "response") else response
    given = value_at(request, "input")
    prompt = with_items_joined(items_of(decoded(given)) or [{"role": "user", "content": given}])
    if not all(map(is_message, prompt)):
        prompt = [{"role": "user", "content": given}]
    output = with_items_joined(_list(response, "output"))
    replies = [message for message in output if value_at(message, "role") == "assistant"]
    if len(replies) == 1 and not replies[0].get("usage"):  # With several, it is their sum or the last one's.
        replies[0]["usage"] = value_at(response, "usage")
    read = {"system": value_at(request, "instructions"), "tools": _list(request, "tools")}
    rest = {key: value for key, value in record.items() if key not in ("input", "output")}
    messages = [*(message | {"is_demo": True} for message in prompt), *output]
    return rest | read | {"messages": list(map(_without_type, messages))}


def _as_count(value: Any) -> Any:
    """Convert a whole number stored as `1200.0` or `"1200"` to an int, leaving other values unchanged."""
    whole = re.fullmatch(r"(\d{1,15})(\.0*)?", str(value).strip())
    return int(whole[1]) if whole else value


def _without_type(item: Any) -> Any:
    return {key: value for key, value in item.items() if key != "type"} if is_message(item) else item


def with_items_joined(items: list[Any]) -> list[Any]:
    """Convert Responses API items to chat messages, merging consecutive model outputs into one message."""
    items = [each for item in items for each in (_list(item, "output") if _is_response(item) else [item])]
    if not any(_kind(item) == "message" or (_kind(item) and not is_message(item)) for item in items):
        return items
    messages: list[Any] = []
    for is_generated, run in groupby(items, _is_generated):
        if is_generated:
            messages.append(_assistant_message(list(run)))
            continue
        for item in run:
            is_result = _kind(item).endswith("_output")
            messages.append(item | {"role": "tool", "content": item.get("output")} if is_result else item)
    return messages


def _is_response(item: Any) -> bool:
    return isinstance(item, dict) and "role" not in item and value_at(item, "object") == "response"


def _is_generated(item: Any) -> bool:
    return (
        value_at(item, "role") == "assistant" or _kind(item) == "reasoning" or _kind(item).endswith("_call")
    )


def _assistant_message(items: list[_Json]) -> _Json:
    message: _Json = {"role": "assistant", "content": "", "reasoning_content": "", "tool_calls": []}
    for item in items:
        if (kind := _kind(item)).endswith("_call"):
            arguments = item.get("arguments") or item.get("input") or item.get("action")
            message["tool_calls"].append(
                {"name": item.get("name") or kind.removesuffix("_call"), "arguments": arguments}
            )
        elif kind == "reasoning":
            message["reasoning_content"] += text_of(item.get("content") or item.get("summary"))
        else:
            message["content"] += text_of(item.get("content"))
            message["tool_calls"] += _list(item, "tool_calls")
        if generated := _list(item, "generation_token_ids"):
            counts = len(_list(item, "prompt_token_ids")), len(generated)
            message["usage"] = dict(zip(("prompt_tokens", "completion_tokens"), counts, strict=True))
    return message


@dataclass
class _Conversation:
    """A conversation being reassembled from the rows of a request log.

    Attributes:
        record: The conversation's latest row.
        num_given: The number of messages in that row.
    """

    number: int
    record: _Json
    messages: list[Any]
    num_given: int
    has_reply: bool = False


def session_of(record: Any) -> str:
    """Return a log record's session or conversation id, or "" if it has none."""
    return text_of(value_at(record, "session_id") or value_at(record, "conversation_id"))


def reply_of(record: Any, messages: list[Any]) -> _Json | None:
    """Return the assistant's response from a log record whose `messages` contain only the prompt, or None."""
    if not messages or value_at(messages[-1], "role") == "assistant":
        return None
    response = _at(record, "response")
    choices = _list(record, "response.choices") or _list(record, "choices")
    reply: Any = value_at(choices[0], "message") if choices else response
    length = text_of(value_at(record, "output_length"))
    text = text_of(reply) if type(reply) is str else None
    if not (is_message(reply) or text is not None or length.isdecimal()):
        return None
    given: Any = reply if is_message(reply) else {"role": "assistant", "content": text}
    message = cast(_Json, given).copy()
    message["usage"] = message.get("usage") or value_at(response, "usage") or _at(record, "usage")
    return message | ({"output_length": int(length)} if length.isdecimal() else {})


def joined_sessions(
    rows: Iterable[tuple[int, Any, list[Any] | None]],
) -> Iterator[tuple[int, Any, list[Any] | None]]:
    """Merge log rows that repeat a conversation's history into one record, with one turn per request.

    Both input and output items are (row number, record, messages) tuples.
    """
    chains: list[_Conversation] = []
    by_history: dict[bytes, _Conversation] = {}
    for number, record, given in rows:
        if not given or not all(map(is_message, given)):
            chains.append(_Conversation(number, record, [], 0))
            continue
        reply, digests = reply_of(record, given), _digests(session_of(record), given)
        found = next((each for each in reversed(digests[:-1]) if each in by_history), None)
        if found is None:
            chains.append(chain := _Conversation(number, record, [], 0))
            chain.messages = [each | {"is_demo": True} for each in given] if reply else list(given)
        else:
            chain = by_history.pop(found)
            _extend(chain, record, given, is_request=reply is not None)
        chain.record, chain.num_given, chain.has_reply = record, len(given), reply is not None
        chain.messages += [reply] if reply else []
        if reply or session_of(record):
            by_history[digests[-1]] = chain
    for chain in chains:
        yield chain.number, chain.record, chain.messages or None


def _digests(session: str, messages: list[Any]) -> list[bytes]:
    """Return a hash of each prefix of the message list."""
    digest, found = hashlib.sha256(ascii(session).encode()), list[bytes]()
    for message in messages:
        role_and_text = (
            value_at(message, "role"),
            text_of(value_at(message, "content") or value_at(message, "value")),
        )
        digest.update(json.dumps(role_and_text, default=str).encode())
        found.append(digest.digest())
    return found


def _extend(chain: _Conversation, record: _Json, given: list[Any], *, is_request: bool) -> None:
    """Append the messages in `given` that the conversation `chain` does not have yet.

    The first new message usually repeats the response to the previous request, and is merged into it.
    """
    new = [dict(each) for each in given[chain.num_given :]]
    if chain.has_reply:
        reply = chain.messages[-1]
        if value_at(new[0], "role") == "assistant":
            reply |= {key: value for key, value in new.pop(0).items() if value and not reply.get(key)}
        times = [value_at(each, "timestamp") for each in (chain.record, record)]
        delay_ms = value_at(record, "delay")
        times = [0, delay_ms] if delay_ms is not None else times
        if new and "output_length" in reply and all(isinstance(each, int | float) for each in times):
            reply["timestamp"], new[-1]["timestamp"] = (each / 1000 for each in times)  # AIPerf logs ms.
    chain.messages += [each | {"is_demo": True} for each in new] if is_request else new
