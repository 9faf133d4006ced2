"""Finds the tool calls and the reasoning in model output, for built-in tasks and for external agents.

Calls that the inference engine's parser has found are taken as they are. Otherwise these formats are read:

- JSON in `<tool_call>` tags, with `name` and `arguments` or `parameters` (Qwen 2.5 and 3, Hermes).
- `<function=name><parameter=key>value</parameter></function>`, with or without `<tool_call>` tags
  (Qwen3-Coder, R2E-Gym).
- A JSON object like the first format's, as the entire response (Llama 3).
- `<name>value</name>` for a tool's first parameter, for models without a chat template (Search-R1).

Calls inside `<think>` blocks are ignored.

Tags inside arguments, such as `</tool_call>`, are part of the value, so they are masked before parsing. Only closed
argument values are masked, so a call that a `<think>` block merely starts or mentions masks nothing.

An argument that the model wrote as text is converted to the type in the tool's JSON Schema. The conversion matches
vLLM's parsers, but also follows a schema's `$ref` and `const`.
"""

import contextlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from executor.tasks.environments.base import ParsedCall

THOUGHT = re.compile(r"<think>.*?(?:</think>|\Z)", re.DOTALL)
TAGGED = re.compile(r"<tool_call>(.*?)(?:</tool_call>|\Z)", re.DOTALL)
_FUNCTION = re.compile(r"<function=([^>\n]*)>(.*?)(?:</function>|\Z)", re.DOTALL)
_PARAMETER = re.compile(r"<parameter=([^>\n]*)>(.*?)</parameter>", re.DOTALL)
UNFINISHED: Final = "the turn ended before the call did; write it again, more briefly"

_MAX_MARKS: Final = 1024
"""The maximum opening tags to examine, which bounds the time spent on a turn that keeps repeating one."""
_JSON: Final = json.JSONDecoder(strict=False)
_PARAMETER_END: Final = re.compile(r"</parameter>(?=\s*(?:<parameter=|</function>|</tool_call>|\Z))")
_FENCE_END: Final = re.compile(r"^[ \t]*```[ \t\r]*$", re.MULTILINE)
_MARKS: Final = (
    r"(?P<thought><think>)|(?P<json>(?:\A|<tool_call>|(?<=</think>))\s*(?=[{\[]))|(?P<parameter><parameter=[^>\n]*>)"
    r"|(?P<fence>```(?i:python3?|py3?)[ \t]*\r?\n(?!\s*<))"
)

_MAX_NODES: Final = 1000
"""The most alternatives that are read of one parameter's schema, which may refer to itself."""
_COMBINATIONS: Final = ("anyOf", "oneOf", "allOf")
_ALIASES: Final = {
    **{"str": "string", "text": "string", "int": "integer", "float": "number", "double": "number"},
    **{"bool": "boolean", "dict": "object", "list": "array"},
}
_TYPE_NAMES: Final = {
    **{type(None): "null", bool: "boolean", int: "integer", float: "number"},
    **{str: "string", list: "array", dict: "object"},
}


class WrittenCall(NamedTuple):
    """A tool call parsed from the model's output, not yet validated against any tool.

    Attributes:
        start: Its position in the turn's text. All calls that the engine parsed have the first one's position.
        arguments: The decoded arguments, or their text if it is not valid JSON.
        problem: Why the call cannot be parsed, or "".
    """

    start: int
    name: str = ""
    arguments: Any = None
    problem: str = ""


def written_calls(
    turn_text: str,
    schemas: Mapping[str, Any],
    parsed: ParsedCall | None = None,
    *,
    is_cut_off: bool = False,
    reads_plain: bool = False,
) -> Iterator[WrittenCall]:
    """Yield a turn's tool calls that are written in the same format as its first call.

    Other formats are ignored, so that tags in arguments or later prose are not mistaken for calls.

    Args:
        schemas: The JSON Schema of each tool's parameters, by the tool's name.
        parsed: The calls that the inference engine already parsed, if any.
        is_cut_off: Whether a length limit truncated the turn. Only an untruncated turn may omit its last
            `</tool_call>`.
        reads_plain: Whether `<name>value</name>` is a call.
    """
    names = list(schemas) if reads_plain else []
    hidden = _blank_reasoning(turn_text, names)
    firsts = [match for pattern in call_patterns(names) if (match := pattern.search(hidden))]
    first = min(firsts, key=lambda match: match.start(), default=None)
    start = first.start() if first else len(hidden) - len(hidden.lstrip())
    if parsed is not None:
        for each in (parsed, *parsed.following):
            yield WrittenCall(start, each.name, _decoded(each.arguments or "{}"))
    elif first is None:  # Text that is no JSON call of a known tool is ordinary output.
        if (
            hidden.startswith("{", start)
            and (call := _read_json(start, without_thoughts(turn_text))).name in schemas
        ):
            yield call
    else:
        for number, match in enumerate(first.re.finditer(hidden)):
            if is_closed(match) or (match.re is TAGGED and not is_cut_off):
                yield _read_match(match, turn_text, schemas)
            elif is_cut_off or match.re is _FUNCTION or not number:
                yield WrittenCall(match.start(), problem=UNFINISHED)


def has_malformed_call(turn_text: str) -> bool:
    """Return whether the text starts a tool call whose name and arguments cannot be parsed."""
    return not all(isinstance(call.arguments, dict) for call in written_calls(turn_text, {}))


def call_patterns(tool_names: Iterable[str]) -> tuple[re.Pattern[str], ...]:
    """Return a regex for each tool call format. An unclosed call matches to the end of the text."""
    names = "|".join(map(re.escape, tool_names)) or "(?!)"
    return TAGGED, _FUNCTION, re.compile(rf"<({names})>(.*?)(?:</\1>|\Z)", re.DOTALL)


def is_closed(match: re.Match[str]) -> bool:
    """Return whether a matched tool call includes its closing tag."""
    return match.end(match.re.groups) < match.end()


def without_thoughts(turn_text: str) -> str:
    """Return a turn's text without its `<think>` blocks.

    The first opening tag may be absent, because some chat templates put it in the prompt.
    """
    return "".join(turn_text[start:end] for start, end in _outside_reasoning(masked(turn_text)))


def without_open_thought(turn_text: str) -> str:
    """Return the text without a trailing unclosed `<think>` block."""
    before, end, rest = masked(turn_text).rpartition("</think>")
    return turn_text[: len(before + end + rest.partition("<think>")[0])]


def _outside_reasoning(hidden: str) -> list[tuple[int, int]]:
    """Return the (start, end) spans of `hidden`, a text from `masked`, that lie outside `<think>` blocks."""
    edges = [0, *(edge for match in THOUGHT.finditer(hidden) for edge in match.span()), len(hidden)]
    spans = list(zip(edges[::2], edges[1::2], strict=True))
    for number, (start, end) in enumerate(spans):
        if (closing := hidden.find("</think>", start, end)) >= 0:
            return [(closing + len("</think>"), end), *spans[number + 1 :]]
    return spans


def _blank_reasoning(turn_text: str, tool_names: Iterable[str]) -> str:
    """Return the turn's text with `<think>` blocks blanked out and tags in arguments masked, at the same length."""
    hidden, pieces, done = masked(turn_text, tool_names), list[str](), 0
    for start, end in _outside_reasoning(hidden):
        pieces += [" " * (start - done), hidden[start:end]]
        done = end
    return "".join(pieces)


def _read_match(match: re.Match[str], said: str, schemas: Mapping[str, Any]) -> WrittenCall:
    """Read the call at the position of `match`, which was found in a masked copy of the model output `said`."""
    start = match.start()
    if match.re is TAGGED:
        if (function := _FUNCTION.search(match.string, *match.span(1))) is None:
            return _read_json(start, said[slice(*match.span(1))])
        if not is_closed(function) or (not is_closed(match) and match.string[function.end() :].strip()):
            return WrittenCall(start, problem=UNFINISHED)
        match = function
    name = match[1].strip()
    if match.re is _FUNCTION:
        # Values are written on their own lines, so strip the surrounding line breaks.
        texts = {
            each[1]: said[slice(*each.span(2))].removeprefix("\n").removesuffix("\n")
            for each in _PARAMETER.finditer(match.string, *match.span(2))
        }
    else:
        texts = {next(iter(schemas[name]["properties"]), ""): said[slice(*match.span(2))].strip()}
    return WrittenCall(
        start, name, {key: typed_argument(text, schemas.get(name), key) for key, text in texts.items()}
    )


def _read_json(start: int, text: str) -> WrittenCall:
    try:
        call = json.loads(text)
    except (ValueError, RecursionError):
        return WrittenCall(start, problem="what stands in <tool_call> is no JSON")
    if not isinstance(call, dict) or not isinstance(call.get("name"), str):
        return WrittenCall(start, problem="a call is a JSON object with name and arguments")
    return WrittenCall(start, call["name"], _decoded(call.get("arguments", call.get("parameters", {}))))


def _decoded(arguments: Any) -> Any:
    if isinstance(arguments, str):  # OpenAI's API encodes arguments as a JSON string.
        with contextlib.suppress(ValueError, RecursionError):
            return json.loads(arguments)
    return arguments


def masked(text: str, tool_names: Iterable[str] = ()) -> str:
    """Return `text` with each `<` inside tool call arguments and Python code blocks replaced by `_`.

    A search of the result finds only real tags, at their original positions.
    """
    if "<" not in text:
        return text
    marks = re.compile(rf"{_MARKS}|<(?P<plain>{'|'.join(map(re.escape, tool_names)) or '(?!)'})>")
    pieces: list[str] = []
    done = position = 0
    for _ in range(_MAX_MARKS):
        if (mark := marks.search(text, position)) is None:
            break
        position = max(mark.end(), mark.start() + 1)
        if mark["thought"]:
            if (position := text.find("</think>", position)) < 0:
                break
        elif (end := _value_end(text, mark)) > mark.end():
            pieces += [text[done : mark.end()], text[mark.end() : end].replace("<", "_")]
            done = position = end
    return "".join([*pieces, text[done:]])


def _value_end(text: str, mark: re.Match[str]) -> int:
    """Return where the argument or code block after `mark` ends, or -1 if unclosed, invalid or only mentioned."""
    start = mark.end()
    if mark["json"] is not None:
        try:
            return _JSON.raw_decode(text, start)[1]
        except (ValueError, RecursionError):
            return -1
    if mark["parameter"]:
        end = text.find("</parameter>", start)
        last = _PARAMETER_END.search(text, end) if end >= 0 else None
        if last and "<parameter=" not in text[end : last.start()]:
            end = last.start()
    elif mark["fence"]:
        end = fence.start() if (fence := _FENCE_END.search(text, start)) else -1
    else:
        end = text.find(f"</{mark['plain']}>", start)
    # The tag may only be mentioned in a `<think>` block that the template opened, with the real call after
    # it.
    after_thought = text[start : max(start, end)].partition("</think>")[2]
    openings = (mark[0].strip(), "<function=") if mark["parameter"] else (mark[0].strip(),)
    return -1 if any(each in after_thought for each in openings) else end


def typed_argument(text: str, parameters: Any, name: str) -> Any:
    """Convert `text`, the value of the tool argument `name`, to its type in the JSON Schema `parameters`.

    The schema may be malformed. If it allows several types, string is tried last. Text that fits no type is parsed
    as JSON if possible, so that the tool can say what is wrong with it.
    """
    properties = (each.get("properties") for each in _alternatives([parameters], parameters))
    own = [each[name] for each in properties if isinstance(each, Mapping) and name in each]
    allowed = {kind for each in _alternatives(own, parameters) for kind in _types_of(each)} or {"string"}
    for kind, read in _READERS.items():
        if kind in allowed:
            with contextlib.suppress(ValueError, KeyError, RecursionError):
                return read(text)
    with contextlib.suppress(ValueError, RecursionError):
        return _json(text)
    return text


def _alternatives(schemas: list[Any], root: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the JSON Schemas and all that they include, as through `anyOf` or a `$ref` into `root`."""
    waiting = list(schemas)
    for _ in range(_MAX_NODES):
        if not waiting:
            return
        if isinstance(schema := waiting.pop(0), Mapping):
            yield schema
            waiting += [each for key in _COMBINATIONS for each in _listed(schema.get(key))]
            if isinstance(reference := schema.get("$ref"), str) and reference.startswith("#"):
                target = root
                for key in reference.split("/")[1:]:
                    target = target.get(key) if isinstance(target, Mapping) else None
                waiting.append(target)


def _types_of(schema: Mapping[str, Any]) -> Iterator[str]:
    if schema.keys().isdisjoint(("type", "enum", "const", "$ref", *_COMBINATIONS)):
        yield "string"
    for name in _listed(schema.get("type")):
        yield _ALIASES.get(kind := str(name).strip().lower(), kind)
    for value in [*_listed(schema.get("enum")), *([schema["const"]] if "const" in schema else [])]:
        yield _TYPE_NAMES.get(type(value), "string")


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _json(text: str) -> Any:
    json.dumps(value := json.loads(text), allow_nan=False)  # JSON has no infinity and no NaN.
    return value


def _number(text: str) -> float:
    json.dumps(value := float(text), allow_nan=False)
    return int(value) if value.is_integer() else value


_READERS: Final[dict[str, Callable[[str], Any]]] = {
    "null": lambda text: {"null": None}[text.lower()],
    "integer": int,
    "number": _number,
    "boolean": lambda text: {"true": True, "1": True, "false": False, "0": False}[text.strip().lower()],
    "object": _json,
    "array": _json,
    "string": str,
}
