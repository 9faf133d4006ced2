"""Heuristics that detect tool calls and tool failures in logged conversations."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any, Final, cast

from libra.system.tables.limits import bounded_json
from libra.workloads.formats.marks import Marks

_THOUGHT: Final = re.compile(r"<think>[^<]*+(?:<(?!/think>)[^<]*+)*+</think>")
_OPENING: Final = re.compile(
    r"<function=(?P<function>[^>\n]{1,200})>|<invoke name=\"(?P<invoke>[^\"]+)\""
    r"|<tool_call>\s*(?P<glm>[\w.-]+)\s*<(?:arg|/)"
    r"|(?P<json><tool_call>|\[TOOL_CALLS\]|<\|python_tag\|>|\A)\s*+\[?\s*+(?=\{)"
)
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


def plain_call(text: str, reply: str) -> str:
    """Return the tool name if a message ends with a bare tag such as `<search>query</search>`, or else "".

    The tag counts as a call only if it is a common tool name or `reply` also starts with a tag.
    """
    found = _PLAIN.search(text[-80:])
    if found is None or found[1] in _NO_TOOLS or f"<{found[1]}>" not in text:
        return ""
    return found[1] if found[1] in _USUAL_TOOLS or reply.lstrip().startswith("<") else ""


def stated_failure(fields: Any) -> bool | None:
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
        elif key in _NESTED and (inner := stated_failure(decoded(value))) is not None:
            said.append(inner)
    return any(said) if said else None


def return_code_in(text: str) -> bool:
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
            if (stated := stated_failure(_JSON.raw_decode(body)[0])) is not None:
                return stated
    ends = f"{body[:200]}\n{body[-300:]}"
    # The pattern is tried at every character, so look for its last word first.
    if code := _LEADING_CODE.match(body) or ("code" in ends.lower() and _CODE_LINE.search(ends)):
        return int(code[1]) != 0
    return bool(_ERROR.match(body))
