"""Conversion of a turn to `<think>` and `<tool_call>` tags with the response parser of `transformers`.

A tokenizer's `response_template` describes the regions of a turn: its `content`, its `tool_calls`, and others, which
all count as thoughts. The parser raises an error for a malformed call, and does not say whether a region was closed.
So a turn is first split into regions of plain text, and each call is then parsed alone.
"""

import json
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

_CONTENT: Final = "content"
_CALLS: Final = "tool_calls"
_END: Final = "\ue002"
"""A private-use character that is appended to a turn. A region that contains it was never closed."""
_DELIMITERS: Final = ("open", "open_pattern", "close", "close_pattern")
_AS_WRITTEN: Final = {"strip": False}
_PARSER_ERRORS: Final = (ValueError, LookupError, TypeError, AttributeError, RecursionError)


class _Region(NamedTuple):
    """A region of a turn, with the named groups of its opening pattern in `captures`."""

    field: str
    body: str
    captures: Mapping[str, str]
    is_closed: bool


class ResponseRewriter:
    """Converts turns, decoded with special tokens, as a `Dialect`'s `rewrite` does.

    Args:
        tokenizer: A `transformers` tokenizer with a `response_template`.
        prompt: Any prompt that ends with the generation prompt, which may open a thought.
    """

    def __init__(self, tokenizer: Any, prompt: str) -> None:
        self._tokenizer, self._prompt = tokenizer, prompt
        template = tokenizer.response_template
        fields = template["fields"]
        self._calls = _without_guessed_types(fields.get(_CALLS, {}))
        self._plain = {**template, "fields": {name: _as_plain_text(each) for name, each in fields.items()}}
        self._opens_thought = any(
            _is_thought(each) and not each.is_closed for each in self._regions("", prompt)
        )

    @classmethod
    def of(cls, tokenizer: Any, prompt: str) -> "ResponseRewriter | None":
        """Return the tokenizer's rewriter, or None without a `response_template` that `transformers` can use."""
        try:
            return cls(tokenizer, prompt)
        except _PARSER_ERRORS:
            return None

    def __call__(self, text: str) -> str:
        """Convert a turn. A text in which the parser finds nothing, such as a base model's, is unchanged."""
        text = text.replace(_END, "")
        try:
            regions = self._regions(text, self._prompt)
            if self._opens_thought and not any(_is_thought(each) and each.is_closed for each in regions):
                # As with `<think>`, the caller knows whether this turn's own prompt opened a thought.
                regions = self._regions(text, "")
        except (
            KeyError
        ):  # A call's opening lacks an optional group that its transform needs, such as the name.
            return "<tool_call></tool_call>"
        return "".join(map(self._rewritten, regions)) if regions else text

    def _regions(self, text: str, prompt: str) -> list[_Region]:
        parser = self._tokenizer.get_response_parser(self._plain, prefix=prompt)
        events = [*parser.feed(text + _END), *parser.finalize()[1]]
        closed = ((each["field"], each["value"]) for each in events if each["type"] == "region_close")
        return [
            _Region(field, value["body"].replace(_END, ""), value["captures"], _END not in value["body"])
            for field, value in closed
        ]

    def _rewritten(self, region: _Region) -> str:
        if _is_thought(region):
            # The model ends a thought with its own marker, so this tag is only text.
            return "<think>" + region.body.replace("</think>", "< /think>") + "</think>" * region.is_closed
        if region.field == _CONTENT:
            return region.body
        # Only JSON shows by itself that a call is complete.
        is_whole = region.is_closed or self._calls.get("content") == "json"
        calls = (is_whole and self._parsed_calls(region)) or [region.body]
        text = "".join(f"<tool_call>{each}</tool_call>" for each in calls)
        return text if region.is_closed else text.removesuffix("</tool_call>")

    def _parsed_calls(self, region: _Region) -> list[str]:
        """Return the text inside the `<tool_call>` tags of each call in a region, or [] if it is malformed."""
        captures = region.captures
        opening = r"\A" + "".join(f"(?P<{name}>.{{{len(text)}}})" for name, text in captures.items())
        field = {key: value for key, value in self._calls.items() if key not in (*_DELIMITERS, "repeats")}
        template = {**self._plain, "fields": {_CALLS: {**field, "open_pattern": opening}}}
        try:
            text = "".join([*captures.values(), region.body])
            found = self._tokenizer.parse_response(text, template, prefix="")[_CALLS]
            return [self._call_text(each.get("function", each)) for each in _listed(found)]
        except _PARSER_ERRORS:
            return []

    def _call_text(self, call: Mapping[str, Any]) -> str:
        name, arguments = call["name"], call.get("arguments", {})
        if self._calls.get("content") == "json" or not all(type(each) is str for each in arguments.values()):
            return json.dumps({"name": name, "arguments": arguments}, ensure_ascii=False)
        # In this format, the tool's schema gives each value its type.
        values = "".join(f"<parameter={key}>\n{value}\n</parameter>" for key, value in arguments.items())
        return f"<function={name}>{values}</function>"


def _is_thought(region: _Region) -> bool:
    return region.field not in (_CONTENT, _CALLS)


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _as_plain_text(field: Mapping[str, Any]) -> dict[str, Any]:
    """Return a field with the same delimiters, whose value is its unparsed text and the captures that it uses."""
    used = set(re.findall(r'"\{(\w+)', json.dumps(field.get("transform"))))
    groups = re.findall(r"\(\?P?<(\w+)>", field.get("open_pattern", ""))
    captures = {name: f"{{{name}}}" for name in groups if name in used}
    return {
        **{key: field[key] for key in _DELIMITERS if key in field},
        "content_args": _AS_WRITTEN,
        "transform": {"body": "{content}", "captures": captures},
    }


def _without_guessed_types(field: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the field of tool calls, changed to keep unquoted values as text.

    Such values are usually parsed as JSON where possible, which turns the search query `1984` into a number and
    strips the indentation from code.
    """
    options = field.get("content_args", {})
    if options.get("value_parser", {}).get("args") != {"allow_non_json": True}:
        return field
    return {**field, "content_args": {**options, "value_parser": {"name": "text", "args": _AS_WRITTEN}}}
