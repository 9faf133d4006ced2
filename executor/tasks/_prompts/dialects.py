"""The formats in which other model families think and call tools, rewritten into those that Libra reads.

A turn's text gets `<think>` and `<tool_call>` tags, so environments, rewards and agents need to know no other format.
Its tokens stay as they were sampled. A malformed call keeps its text inside the tags, and so fails with a reason.
"""

import ast
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final


@dataclass(frozen=True, slots=True)
class Dialect:
    """marker: a text that only this family's chat templates contain. rewrite: takes a turn with its special tokens.

    call_stop: the token that ends a turn of calls, if other turns end otherwise. after_calls: for templates that
    render a tool's result only after its call, the text that follows the last call.
    """

    marker: str
    rewrite: Callable[[str], str]
    call_stop: str = ""
    after_calls: str = ""


def dialect_of(template: str) -> Dialect | None:
    """Return the dialect that a chat template teaches, or None if Libra reads its calls as they are."""
    return next((each for each in _DIALECTS if each.marker in template), None)


def _call(name: str, arguments: str) -> str:
    """arguments: JSON text, which is not checked here."""
    return f'<tool_call>{{"name": {json.dumps(name.strip())}, "arguments": {arguments.strip()}}}</tool_call>'


def _listed_calls(text: str) -> str:
    """Rewrite a JSON list of calls."""
    try:
        calls = json.loads(text)
        pieces = [
            json.dumps(each, ensure_ascii=False) for each in (calls if type(calls) is list else [calls])
        ]
    except (ValueError, RecursionError):
        pieces = [text]
    return "".join(f"<tool_call>{each}</tool_call>" for each in pieces)


def _replaced(pattern: str, by: str | Callable[[re.Match[str]], str], text: str) -> str:
    return re.sub(pattern, by, text, flags=re.DOTALL)


def _calls_between(opening: str, closing: str, rewrite: Callable[[str], str], text: str) -> str:
    """Rewrite what stands between two marks, given as patterns. A call that is not closed stays so."""

    def calls(match: re.Match[str]) -> str:
        return rewrite(match[1]) if match[2] else rewrite(match[1]).removesuffix("</tool_call>")

    return _replaced(rf"{opening}(.*?)({closing}|\Z)", calls, text)


def _harmony(text: str) -> str:
    """gpt-oss writes a turn as several messages, whose headers name a channel and perhaps a recipient."""
    if "<|channel|>" not in text and "<|message|>" not in text:
        return text
    *ended, last = text.split("<|end|>")
    pieces: list[str] = []
    for message, closing in [*((each, "</think>") for each in ended), (last, "")]:
        header, _, body = message.partition("<|message|>")
        if recipient := re.search(r"\bto=(?:functions\.)?([^\s<]+)", header):
            pieces.append(_call(recipient[1], body))
        else:
            pieces.append(f"<think>{body}{closing}" if "<|channel|>analysis" in header else body)
    return "".join(pieces)


def _gemma(text: str) -> str:
    """Gemma 4 writes arguments like JSON, but with bare keys and a token for the quotes of a string."""

    def call(written: str) -> str:
        name, brace, rest = written.removeprefix("call:").partition("{")
        pieces = [
            json.dumps(piece, ensure_ascii=False)
            if number % 2
            else re.sub(r"(?<=[{,])\s*([^\s{}\[\],:]+)\s*:", r'"\1":', piece)
            for number, piece in enumerate((brace + rest).split('<|"|>'))
        ]
        return _call(name, "".join(pieces))

    text = _replaced(r"<\|channel>(?:thought\n?)?", "<think>", text).replace("<channel|>", "</think>")
    return _calls_between(r"<\|tool_call>", r"<tool_call\|>", call, text)


def _glm(text: str) -> str:
    """GLM's values are plain text, whose type only the tool's schema knows, as in Qwen3-Coder's format."""

    def call(match: re.Match[str]) -> str:
        *pairs, rest = match[2].split("</arg_value>")
        found = [
            re.fullmatch(r"\s*<arg_key>([^<]*)</arg_key>\s*<arg_value>(.*)", p, re.DOTALL) for p in pairs
        ]
        if rest.strip() or not all(found) or not match[3]:
            return match[0]
        values = "".join(f"<parameter={each[1].strip()}>\n{each[2]}\n</parameter>" for each in found if each)
        return f"<tool_call><function={match[1]}>{values}</function></tool_call>"

    return _replaced(r"<tool_call>\s*([\w.-]+)(.*?)(?:(</tool_call>)|\Z)", call, text)


_BAR: Final = "\N{FULLWIDTH VERTICAL LINE}"


def _deepseek(text: str) -> str:
    """V3 writes `function`, the separator, the name and a code block. V3.1 writes name, separator and arguments."""

    def call(written: str) -> str:
        name, _, arguments = written.partition(f"<{_BAR}tool▁sep{_BAR}>")
        if name == "function" and "\n```json" in arguments:
            name, _, arguments = arguments.rstrip().removesuffix("```").partition("\n```json")
        return _call(name, arguments)

    text = _replaced(f"<{_BAR}tool▁calls▁(?:begin|end){_BAR}>", "", text)
    return _calls_between(f"<{_BAR}tool▁call▁begin{_BAR}>", f"<{_BAR}tool▁call▁end{_BAR}>", call, text)


def _mistral(text: str) -> str:
    """Earlier models write one JSON list, and later ones each call as `name[ARGS]arguments`."""
    said, *calls = text.replace("[THINK]", "<think>").replace("[/THINK]", "</think>").split("[TOOL_CALLS]")
    for each in calls:
        name, separator, arguments = each.partition("[ARGS]")
        is_list = not separator or each.lstrip().startswith("[")
        said += _listed_calls(each) if is_list else _call(name.partition("[CALL_ID]")[0], arguments)
    return said


def _phi(text: str) -> str:
    text = _calls_between(r"<\|tool_call\|>", r"<\|/tool_call\|>", _listed_calls, text)
    return _replaced(r"\bfunctools(\[\s*\{.*)", lambda each: _listed_calls(each[1]), text)


class _JsonNames(ast.NodeTransformer):
    def visit_Name(self, node: ast.Name) -> ast.AST:
        return ast.Constant(json.loads(node.id))  # Only true, false and null get through.


def _python_call(statement: Any) -> str:
    call = statement.value
    if call.args or not all(each.arg for each in call.keywords):
        raise ValueError("an argument has no name")
    arguments = {each.arg: ast.literal_eval(_JsonNames().visit(each.value)) for each in call.keywords}
    return _call(ast.unparse(call.func), json.dumps(arguments, ensure_ascii=False))


def _olmo(text: str) -> str:
    """OLMo 3 writes one Python call a line. They are parsed, and never run."""

    def calls(written: str) -> str:
        try:
            return "".join(map(_python_call, ast.parse(written.strip()).body))
        except (SyntaxError, ValueError, TypeError, AttributeError, RecursionError, MemoryError):
            return f"<tool_call>{written}</tool_call>"

    return _calls_between("<function_calls>", "</function_calls>", calls, text)


_DIALECTS: Final = (
    Dialect("<|channel|>", _harmony, call_stop="<|call|>", after_calls="<|call|>"),
    Dialect("<|tool_call>", _gemma, call_stop="<|tool_response>", after_calls="<|tool_response>"),
    Dialect("<arg_key>", _glm, call_stop="<|observation|>"),
    Dialect("tool▁call▁begin", _deepseek),
    Dialect("[TOOL_CALLS]", _mistral, after_calls="</s>"),
    Dialect("<|/tool|>", _phi),
    Dialect("<function_calls>", _olmo),
)
