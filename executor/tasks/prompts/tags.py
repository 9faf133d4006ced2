"""Masking of tags inside tool call arguments, so that parsers do not mistake them for real tags.

For example, an argument may contain `</tool_call>`. Only closed argument values are masked, so a call that a
`<think>` block merely starts or mentions masks nothing.
"""

import json
import re
from collections.abc import Iterable
from typing import Final

_MAX_MARKS: Final = 1024
"""The maximum opening tags to examine, which bounds the time spent on a turn that keeps repeating one."""
_JSON: Final = json.JSONDecoder(strict=False)
_PARAMETER_END: Final = re.compile(r"</parameter>(?=\s*(?:<parameter=|</function>|</tool_call>|\Z))")
_FENCE_END: Final = re.compile(r"^[ \t]*```[ \t\r]*$", re.MULTILINE)
_MARKS: Final = (
    r"(?P<thought><think>)|(?P<json>(?:\A|<tool_call>|(?<=</think>))\s*(?=[{\[]))|(?P<parameter><parameter=[^>\n]*>)"
    r"|(?P<fence>```(?i:python3?|py3?)[ \t]*\r?\n(?!\s*<))"
)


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
    """Return where the tool argument or code block that starts after `mark` ends, or -1 if unclosed."""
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
