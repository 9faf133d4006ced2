"""Makes turns of recorded token counts. The text only names the tools, and divides what the counts leave whole."""

from collections.abc import Iterable, Sequence
from itertools import accumulate, groupby, pairwise
from typing import Any, Final, TypeAlias

from libra.workloads.formats.messages import BadMessage, Turn

Span: TypeAlias = tuple[bool, int]
"""Whether the model wrote these tokens, and how many they are."""
_OFF: Final = (0, None, "0", "0.0", "false", "False")


def count_of(value: Any, name: str) -> int:
    """Return a recorded number of tokens, which a CSV file holds as text. Raises BadMessage."""
    digits = str(value).strip().removesuffix(".0")
    if not digits.isdecimal() or len(digits) > 15:
        raise BadMessage(f"{name} is {value!s:.40}, but must be a count")
    return int(digits)


def spans_of_mask(mask: Iterable[Any]) -> list[Span]:
    """Return the runs of a mask that is true for generated tokens."""
    return [
        (is_generated, len(list(run))) for is_generated, run in groupby(mask, lambda flag: flag not in _OFF)
    ]


def turns_of_spans(spans: Iterable[Span], of_text: Sequence[Turn] = ()) -> list[Turn]:
    """Return a turn for each generated span. of_text: the same turns as their text gives them."""
    turns: list[Turn] = []
    context = 0
    for is_generated, size in spans:
        if is_generated and size:
            turns.append(Turn(max(1, context), size, "", True, None, 0))
        elif turns and size:
            payload = (turns[-1].payload_tokens or 0) + size
            turns[-1] = turns[-1]._replace(tool_name="tool", payload_tokens=payload)
        context += size
    if len(turns) != len(of_text):
        return turns
    return [
        turn._replace(tool_name=named.tool_name or turn.tool_name, tool_ok=named.tool_ok)
        for turn, named in zip(turns, of_text, strict=True)
    ]


def divided(num_tokens: int, of_text: Sequence[Turn], *, ends_in_reply: bool = True) -> list[Span]:
    """Divide tokens among outputs and replies in proportion to their texts. ends_in_reply: the last one counts."""
    parts: list[Span] = []
    for turn in of_text:
        parts += [(True, turn.output_tokens), (False, turn.payload_tokens or 0)]
    if not ends_in_reply:
        parts.pop()
    ends = list(accumulate(size for _, size in parts))
    bounds = [0, *(round(num_tokens * end / ends[-1]) for end in ends)]
    return [(part[0], end - start) for part, (start, end) in zip(parts, pairwise(bounds), strict=True)]
