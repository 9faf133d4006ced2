"""Conversion of a conversation (OpenAI-style messages or a verl rollout dump) into turns.

Each assistant message is a turn, whose prompt is everything before that message. The tool results and user
replies up to the next assistant message are the turn's payload.

Tool calls and tool failures are detected by heuristics. These search for a literal marker before they try a regex.
A regex that begins with an optional part is tried at every character, which is a hundred times slower.
"""

import heapq
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from itertools import accumulate
from typing import Any, Final, NamedTuple, cast

from libra.system.tables.names import items_of, value_at
from libra.system.tables.streams import bounded_json
from libra.workloads.arrivals import LATEST_UNIX_S
from libra.workloads.formats.tokens import TokenCounter

_THOUGHT: Final = re.compile(r"<think>[^<]*+(?:<(?!/think>)[^<]*+)*+</think>")
_OPENING: Final = re.compile(
    r"<function=(?P<function>[^>\n]{1,200})>|<invoke name=\"(?P<invoke>[^\"]+)\""
    r"|<tool_call>\s*(?P<glm>[\w.-]+)\s*<(?:arg|/)"
    r"|(?P<json><tool_call>|\[TOOL_CALLS\]|<\|python_tag\|>|\A)\s*+\[?\s*+(?=\{)"
)

USER_REPLY: Final = "user_reply"

_ASSISTANT: Final = ("assistant", "ai", "gpt", "model", "agent", "function_call")
_USER: Final = ("user", "human")
_OTHER: Final = ("system", "developer", "tool", "function", "observation", "ipython", "environment", "exit")
_CONTENT: Final = ("content", "value", "text", "system_prompt")
_USAGE: Final = ("usage", "extra.response.usage", "response.usage")
_RESULTS: Final = re.compile(
    r"(?:user\s*)?(?:<tool_response>.*?</tool_response>\s*)+(?:assistant\n)?"
    r"|(?<=>)(?<!</think>)\s*<(information|result|output|observation|interpreter|tool_result)>.*?</\1>\s*"
    r"|(?<=```)\s*```output\n.*?```\s*|\nMy previous action is invalid\..*?Let me try again\.\n?",
    re.S,
)
"""Matches environment output in a decoded response: Qwen tool responses, result tags after a tool call, and
Search-R1's invalid-action message.
"""
_RESULT_TAGS: Final = (
    "tool_response",
    "information",
    "result",
    "output",
    "observation",
    "interpreter",
    "tool_result",
)
_CLOSINGS: Final = {f"<{tag}>": f"</{tag}>" for tag in _RESULT_TAGS} | {
    "```output\n": "```",
    "My previous action is invalid.": "Let me try again.",
}
"""The openings of `_RESULTS`, with their closings. In a match, only whitespace and the word `user` can precede the
opening.
"""


class Marks:
    """A set of literal strings, compiled for fast searching in long text."""

    def __init__(self, *words: str) -> None:
        # A regex is fast only if all its matches begin with the same character.
        self._patterns = {
            initial: re.compile("|".join(re.escape(word) for word in words if word[0] == initial))
            for initial in {word[0] for word in words}
        }

    def first_in(self, text: str, start: int = 0) -> int:
        """Return the index of the first marker at or after `start`, or `len(text)` if there is none."""
        first = len(text)
        for initial, pattern in self._patterns.items():
            candidate = text.find(initial, start, first)
            if candidate >= 0 and (found := pattern.search(text, candidate)):
                first = min(first, found.start())
        return first

    def all_in(self, text: str) -> Iterator[re.Match[str]]:
        """Yield every marker's match in text order, scanning the text once per distinct first character."""
        found = [pattern.finditer(text) for initial, pattern in self._patterns.items() if initial in text]
        return heapq.merge(*found, key=re.Match[str].start)


_OPENING_MARKS: Final = Marks("<function=", "<invoke name=", "<tool_call>", "[TOOL_CALLS]", "<|python_tag|>")
_NAME: Final = re.compile(r'"name"\s*:\s*"([^"]+)"')
_PLAIN: Final = re.compile(r"</(\w+)>\s*\Z")
_NO_TOOLS: Final = frozenset(("think", "thinking", "thought", "reasoning", "answer", "response", "tool_call"))
_USUAL_TOOLS: Final = frozenset(
    ("search", "python", "shell", "bash", "edit", "test", "submit", "calculator", "code", "query", "execute")
)
_JSON: Final = json.JSONDecoder(strict=False)

_CODES: Final = ("returncode", "return_code", "exit_code", "exitCode")
_NESTED: Final = ("extra", "extras", "metadata")
_FAILED: Final = ("error", "failed", "failure", "timeout")
_HEADING: Final = re.compile(
    r"\s*(?:user\s*)?(?:<(?:tool_response|tool_result|result|output|observation|information|interpreter)>"
    r"|OBSERVATION:|Observation:|(?i:execution (?:result|output)) of \[[^\]\n]*\]:)?\s*"
)
_LEADING_CODE: Final = re.compile(r"(?:<exception>.*?</exception>\s*)?<returncode>\s*(-?\d{1,18})", re.S)
_CODE_LINE: Final = re.compile(
    r"^\[?(?:(?:The command completed|Command finished) with exit code|Exit code:?|Process exited with code) (-?\d+)",
    re.M | re.I,
)
_ERROR: Final = re.compile(
    r"(?i:error)|<tool_use_error>|Traceback \(most recent call last\)|My previous action is invalid"
    r"|An error occurred while |\[no call of a tool:|\[\S+ (?:timed out after|failed:)"
)


def decoded(value: Any) -> Any:
    """Parse `value` if it is a string that holds a JSON array or object; otherwise return it unchanged."""
    if isinstance(value, str) and value.lstrip()[:1] in ("[", "{"):
        with suppress(ValueError, RecursionError):
            return bounded_json(value)
    return value


def called_in(text: str) -> str:
    """Return the name of the first tool that a message calls outside `<think>` blocks, or "" if none."""
    closed, last_end, rest = text.rpartition("</think>")
    said = _THOUGHT.sub("", closed + last_end) + rest
    before, end, after = said.partition("</think>")
    return (_first_call(after) if end and not any(_openings(before)) else "") or _first_call(said)


def _openings(said: str) -> Iterator[re.Match[str]]:
    may_be_json = said.lstrip().startswith(("[", "{"))
    return _OPENING.finditer(said, 0 if may_be_json else _OPENING_MARKS.first_in(said))


def _first_call(said: str) -> str:
    last_name = cache(lambda: max((each.start() for each in _NAME.finditer(said)), default=-1))
    for opening in _openings(said):
        if name := opening["function"] or opening["invoke"] or opening["glm"]:
            return name.strip()
        if opening.end() > last_name():
            continue
        try:
            call = _JSON.raw_decode(said, opening.end())[0]
        except (ValueError, RecursionError):
            if opening["json"] and (found := _NAME.search(said, opening.end())):
                return found[1]
            continue
        has_arguments = opening["json"] or "arguments" in call or "parameters" in call
        if has_arguments and isinstance(call.get("name"), str):
            return call["name"]
    return ""


def _plain_call(text: str, reply: str) -> str:
    """Return the tool name if a message ends with a bare tag such as `<search>query</search>`, or else "".

    The tag counts as a call only if it is a common tool name or `reply` also starts with a tag.
    """
    found = _PLAIN.search(text[-80:])
    if found is None or found[1] in _NO_TOOLS or f"<{found[1]}>" not in text:
        return ""
    return found[1] if found[1] in _USUAL_TOOLS or reply.lstrip().startswith("<") else ""


def _stated_failure(fields: Any) -> bool | None:
    """Return whether a JSON tool result reports a failure, or None if it has no field that tells."""
    if not isinstance(fields, dict):
        return None
    values = cast(dict[str, Any], fields)
    said: list[bool] = []
    for key, value in values.items():
        if value is None:
            continue
        if key in _CODES and re.fullmatch(r"-?\d+(\.0)?", str(value)):
            said.append(float(value) != 0)
        elif key in ("is_error", "isError", "success"):
            said.append((str(value).lower() in ("true", "1")) != (key == "success"))
        elif (key == "status" and value in _FAILED) or (key in ("error", "exception_info") and value):
            said.append(True)
        elif key in _NESTED and (inner := _stated_failure(decoded(value))) is not None:
            said.append(inner)
    return any(said) if said else None


def _return_code_in(text: str) -> bool:
    """Return whether a tool result starts with a shell return code, as in mini-swe-agent's logs."""
    body = text.lstrip()
    return bool(_LEADING_CODE.match(body) or re.match(r'\{\s*"returncode"', body))


def failure_in(text: str) -> bool:
    """Return whether the text of a tool result reports a failure.

    JSON status fields and return codes take precedence over error messages.
    """
    heading = _HEADING.match(text)
    body = text[heading.end() if heading else 0 :]
    if body.startswith("{"):
        with suppress(ValueError, RecursionError):
            if (stated := _stated_failure(_JSON.raw_decode(body)[0])) is not None:
                return stated
    ends = f"{body[:200]}\n{body[-300:]}"
    # The pattern is tried at every character, so look for its last word first.
    if code := _LEADING_CODE.match(body) or ("code" in ends.lower() and _CODE_LINE.search(ends)):
        return int(code[1]) != 0
    return bool(_ERROR.match(body))


_RESULT_MARKS: Final = Marks(*_CLOSINGS)


class BadMessage(ValueError):
    """An error that explains why a logged conversation cannot be parsed."""


@dataclass(frozen=True)
class Message:
    """A chat message parsed from a log.

    Attributes:
        text: All text that the model reads or writes.
        tool: The tool that is called or that returned this result.
        failed: Whether this tool result or user message reports a failure.
        time_s: The message's timestamp.
        usage: An assistant message's recorded prompt and output token counts.
        output_tokens: An assistant message's `output_length` field, a token count separate from `usage`.
    """

    role: str
    text: str
    tool: str = ""
    failed: bool = False
    time_s: float | None = None
    usage: tuple[int, int] | None = None
    output_tokens: int | None = None


class Turn(NamedTuple):
    """One model generation and the tool call that follows it. None means unknown."""

    prompt_tokens: int
    output_tokens: int
    tool_name: str
    tool_ok: bool
    tool_latency_s: float | None
    payload_tokens: int | None
    agent: str | None = None
    shared_tokens: int | None = None
    call_start_s: float | None = None
    call_end_s: float | None = None


def is_message(value: Any) -> bool:
    """Return whether a value is a chat message, meaning an object with a `role` or `from` string."""
    return isinstance(value_at(value, "role") or value_at(value, "from"), str)


def parse_messages(values: Sequence[Any]) -> list[Message]:
    """Parse a list of logged chat messages.

    Raises:
        BadMessage: If a message has no role.
    """
    for number, value in enumerate(values, 1):
        if not is_message(value):
            raise BadMessage(f"message {number} has no role")
    return [_message(value) for value in values]


def parse_rollout(prompt: str, response: str) -> list[Message]:
    """Convert a prompt and response to messages, splitting at tool results such as `<tool_response>`."""
    messages, done, searched = [Message("user", prompt)], 0, 0
    for result in _results_in(response):
        text = response[max(done, searched) : result.start()]
        tool = (
            called_in(text)
            or _plain_call(text, result[0] if result.end() < len(response) else "")
            or ("python" if "```output" in result[0] else "")
        )
        if result[1] and not tool and (text or not done):
            searched = result.start()  # No tool call precedes these tags, so the model generated them.
            continue
        if text or not done:
            messages.append(Message("assistant", response[done : result.start()], tool))
        failed = any(map(failure_in, result[0].split("</tool_response>")))
        messages.append(Message("tool", result[0], failed=failed))
        done = result.end()
    if response[done:] or not done:
        messages.append(Message("assistant", response[done:], called_in(response[done:])))
    return messages


def _results_in(response: str) -> Iterator[re.Match[str]]:
    """Yield the tool results in a response in linear time, by matching only at opening tags that are closed."""
    last = cache(response.rfind)
    done = 0
    for mark in _RESULT_MARKS.all_in(response):
        if mark.start() < done:
            continue
        if last(_CLOSINGS[mark[0]]) >= mark.end():
            before = response[done : mark.start()].rstrip()
            starts = (
                done + len(before.removesuffix("user")),
                done + len(before),
                mark.start() - 1,
                mark.start(),
            )
            tries = (_RESULTS.match(response, start) for start in starts if start >= done)
            if result := next(filter(None, tries), None):
                yield result
                done = result.end()
                continue
        done = mark.start()


def text_of(content: Any) -> str:
    """Return a message's content as text, joining its parts and ignoring images and audio."""
    if isinstance(content, list):
        return "".join(map(_part_text, items_of(content)))
    if content is None or isinstance(content, str):
        return content or ""
    return json.dumps(content, ensure_ascii=False, default=str)


def _part_text(part: Any) -> str:
    if not isinstance(part, dict):
        return text_of(part)
    return "".join(text_of(value_at(part, key)) for key in ("text", "thinking", "name", "input", "content"))


def unknown_roles(values: Sequence[Any]) -> set[str]:
    """Return the unrecognized roles in a list of messages. These are parsed as tool results."""
    return set(map(_role, values)) - {*_ASSISTANT, *_USER, *_OTHER}


def _role(value: Any) -> str:
    return str(value_at(value, "role") or value_at(value, "from")).strip().lower()


def _message(value: dict[str, Any]) -> Message:
    role = _role(value)
    content = next((found for key in _CONTENT if (found := value_at(value, key))), "")
    text = text_of(content)
    parts = items_of(content)
    time_s = _time_s(value.get("timestamp", value_at(value, "extra.timestamp")))
    if role not in _ASSISTANT:
        results = [part for part in parts if value_at(part, "type") == "tool_result"]
        stated = [flag for each in (value, *results) if (flag := _stated_failure(each)) is not None]
        failed = any(stated) if stated else any(failure_in(_part_text(each)) for each in results or [text])
        if role in _USER and not results:
            return Message("user", text, failed=failed, time_s=time_s)
        return Message("tool", text, text_of(value.get("name")), failed, time_s)
    calls = _calls_of(value)
    names = [value_at(each, "name") for each in (*calls, *parts)]
    names += text_of(value.get("action")).split()[:1]
    tool = next((str(name) for name in names if name), "") or called_in(text)
    text = text_of(value.get("reasoning_content") or value.get("reasoning")) + text
    text += "".join(text_of(value_at(call, "name")) + text_of(value_at(call, "arguments")) for call in calls)
    # A demonstration message belongs to the prompt and was not generated.
    role = "user" if value.get("is_demo") else "assistant"
    length = value.get("output_length")
    output_tokens = length if isinstance(length, int) else None
    return Message(role, text, tool, time_s=time_s, usage=_usage(value), output_tokens=output_tokens)


def _calls_of(message: dict[str, Any]) -> list[Any]:
    """Return a message's tool calls, treating a non-JSON string as the arguments of a call.

    The whole string then counts toward the message's text.
    """
    stored = decoded(message.get("tool_calls"))
    listed = items_of(stored) if isinstance(stored, list) else [stored]
    calls = [decoded(call) for call in (*listed, message.get("function_call")) if call]
    calls = [decoded(value_at(call, "function")) or call for call in calls]
    return [{"arguments": call} if isinstance(call, str) else call for call in calls]


def _time_s(stamp: Any) -> float | None:
    """Convert an ISO 8601 or Unix timestamp to seconds, inferring a number's unit from its magnitude."""
    if isinstance(stamp, int | float):
        return next(
            (stamp / unit for unit in (1, 10**3, 10**6, 10**9) if 0 <= stamp < unit * LATEST_UNIX_S), None
        )
    try:
        time = datetime.fromisoformat(stamp)
    except (TypeError, ValueError):
        return None
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


def _usage(value: dict[str, Any]) -> tuple[int, int] | None:
    """Return a message's prompt and output token counts from OpenAI or Anthropic usage fields.

    Anthropic's `input_tokens` excludes cached tokens, so those are added.
    """
    for usage in (value_at(value, path) for path in _USAGE):
        if not isinstance(usage, dict):
            continue
        prompt, output = (_count(usage, name) for name in ("prompt_tokens", "completion_tokens"))
        prompt = prompt or sum(
            _count(usage, f"{kind}input_tokens") for kind in ("", "cache_read_", "cache_creation_")
        )
        if prompt and (output := output or _count(usage, "output_tokens")):
            return prompt, output
    return None


def _count(usage: Any, name: str) -> int:
    count = value_at(usage, name)
    return count if isinstance(count, int) and count > 0 else 0


def has_usage(messages: Sequence[Message]) -> bool:
    """Return whether every assistant message has recorded token counts."""
    return all(message.usage for message in messages if message.role == "assistant")


def turns_of(messages: Sequence[Message], counter: TokenCounter | None) -> list[Turn]:
    """Return one turn per assistant message, using the recorded token counts if `counter` is None."""
    sizes = counter.count([message.text for message in messages]) if counter else [0.0] * len(messages)
    sizes = [
        size if each.output_tokens is None else each.output_tokens
        for each, size in zip(messages, sizes, strict=True)
    ]
    before = [0.0, *accumulate(sizes)]
    starts = [i for i, message in enumerate(messages) if message.role == "assistant"]
    turns: list[Turn] = []
    for at, end in zip(starts, [*starts[1:], len(messages)], strict=False):
        message, replies = messages[at], messages[at + 1 : end]
        tool = message.tool or _infer_tool_name(message, replies)
        latency_s = None
        if replies and message.time_s is not None and replies[-1].time_s is not None:
            latency_s = replies[-1].time_s - message.time_s  # `Collector` reports negative latencies.
        prompt, output = max(1, round(before[at])), max(1, round(sizes[at]))
        payload = round(before[end] - before[at + 1])
        if counter is None and message.usage:
            (prompt, output), payload = message.usage, None
        ok = tool == USER_REPLY or not any(reply.failed for reply in replies)
        turns.append(Turn(prompt, output, tool, ok, latency_s, payload))
    return turns


def _infer_tool_name(message: Message, replies: Sequence[Message]) -> str:
    """Infer the tool name from the replies to an assistant message that does not specify a tool."""
    if not replies:
        return ""
    first = replies[0]
    if first.role == "tool" and first.tool:
        return first.tool
    if _return_code_in(first.text):
        return "bash"
    is_user = first.role == "user" and not first.text.lstrip().startswith(("<tool_response>", "OBSERVATION:"))
    return _plain_call(message.text, first.text) or (USER_REPLY if is_user else "tool")
