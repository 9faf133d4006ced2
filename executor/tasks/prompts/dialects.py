"""Normalization of other model families' reasoning and tool call formats.

A turn's text is rewritten to use `<think>` and `<tool_call>` tags, so that environments, rewards and agents
need only one format. The sampled tokens are unchanged. A malformed call keeps its text inside the tags, so
that it later fails with an explanation.
"""

import ast
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final


@dataclass(frozen=True, slots=True)
class Dialect:
    """One model family's format for reasoning and tool calls.

    Attributes:
        marker: A string found only in this family's chat templates. Empty for a format that is not built in.
        rewrite: Converts a turn, decoded with special tokens, to `<think>` and `<tool_call>` tags.
        call_stop: The stop token after tool calls, if it differs from the usual one.
        after_calls: The text that follows a turn's last call. Set only if the template cannot render a tool
            result without its call.
    """

    marker: str
    rewrite: Callable[[str], str]
    call_stop: str = ""
    after_calls: str = ""


def dialect_of(template: str) -> Dialect | None:
    """Return a chat template's tool call format, or None if Libra parses its calls without conversion."""
    return next((each for each in _DIALECTS if each.marker in template), None)


def _call(name: str, arguments: str) -> str:
    """Build a `<tool_call>` block from a tool name and unvalidated JSON arguments."""
    return f'<tool_call>{{"name": {json.dumps(name.strip())}, "arguments": {arguments.strip()}}}</tool_call>'


def _listed_calls(text: str) -> str:
    """Convert a JSON list of calls to `<tool_call>` blocks."""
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
    """Replace each tool call between the `opening` and `closing` regexes with `rewrite` of its text.

    A call that lacks `closing` gets no `</tool_call>`.
    """

    def calls(match: re.Match[str]) -> str:
        return rewrite(match[1]) if match[2] else rewrite(match[1]).removesuffix("</tool_call>")

    return _replaced(rf"{opening}(.*?)({closing}|\Z)", calls, text)


def _harmony(text: str) -> str:
    """Convert a gpt-oss turn to `<think>` and `<tool_call>` tags.

    Such a turn is several messages, whose headers give a channel and an optional recipient.
    """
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
    """Convert a Gemma 4 turn to `<think>` and `<tool_call>` tags.

    Its arguments resemble JSON, but with unquoted keys and a special token for string quotes.
    """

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
    """Convert GLM tool calls to Qwen3-Coder's XML-style format.

    Both formats write argument values as plain text, whose types only the tool's schema gives.
    """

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
    """Convert DeepSeek tool calls to `<tool_call>` blocks.

    V3 writes `function`, a separator, the name and a code block. V3.1 writes the name, a separator and the
    arguments.
    """

    def call(written: str) -> str:
        name, _, arguments = written.partition(f"<{_BAR}tool▁sep{_BAR}>")
        if name == "function" and "\n```json" in arguments:
            name, _, arguments = arguments.rstrip().removesuffix("```").partition("\n```json")
        return _call(name, arguments)

    text = _replaced(f"<{_BAR}tool▁calls▁(?:begin|end){_BAR}>", "", text)
    return _calls_between(f"<{_BAR}tool▁call▁begin{_BAR}>", f"<{_BAR}tool▁call▁end{_BAR}>", call, text)


def _mistral(text: str) -> str:
    """Convert a Mistral turn to `<think>` and `<tool_call>` tags.

    Older models write one JSON list of calls, and newer models write each call as `name[ARGS]arguments`.
    """
    rewritten, *calls = (
        text.replace("[THINK]", "<think>").replace("[/THINK]", "</think>").split("[TOOL_CALLS]")
    )
    for each in calls:
        name, separator, arguments = each.partition("[ARGS]")
        is_list = not separator or each.lstrip().startswith("[")
        rewritten += _listed_calls(each) if is_list else _call(name.partition("[CALL_ID]")[0], arguments)
    return rewritten


def _phi(text: str) -> str:
    text = _calls_between(r"<\|tool_call\|>", r"<\|/tool_call\|>", _listed_calls, text)
    return _replaced(r"\bfunctools(\[\s*\{.*)", lambda each: _listed_calls(each[1]), text)


class _JsonNames(ast.NodeTransformer):
    def visit_Name(self, node: ast.Name) -> ast.AST:
        return ast.Constant(json.loads(node.id))  # Accepts only true, false and null.


def _python_call(statement: Any) -> str:
    call = statement.value
    if call.args or not all(each.arg for each in call.keywords):
        raise ValueError("an argument has no name")
    arguments = {each.arg: ast.literal_eval(_JsonNames().visit(each.value)) for each in call.keywords}
    return _call(ast.unparse(call.func), json.dumps(arguments, ensure_ascii=False))


def _olmo(text: str) -> str:
    """Convert OLMo 3's Python-style calls, one per line, to `<tool_call>` blocks without executing them."""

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
