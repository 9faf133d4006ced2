"""Construction of turns from the token counts recorded in a log.

The logged text is used only to identify tools and to split counts that cover several turns.
"""

from collections.abc import Iterable, Sequence
from itertools import accumulate, groupby, pairwise
from typing import Any, Final, TypeAlias

from libra.workloads.formats.messages import BadMessage, Turn

Span: TypeAlias = tuple[bool, int]
"""A run of consecutive tokens, as (whether the model generated them, token count)."""
_FALSE_VALUES: Final = (0, None, "0", "0.0", "false", "False")


def count_of(value: Any, name: str) -> int:
    """Parse a logged token count, which may be CSV text, raising `BadMessage` if it is invalid."""
    digits = str(value).strip().removesuffix(".0")
    if not digits.isdecimal() or len(digits) > 15:
        raise BadMessage(f"{name} is {value!s:.40}, but must be a count")
    return int(digits)


def spans_of_mask(mask: Iterable[Any]) -> list[Span]:
    """Run-length encode a mask of generated tokens as `(is_generated, length)` pairs."""
    return [
        (is_generated, len(list(run)))
        for is_generated, run in groupby(mask, lambda flag: flag not in _FALSE_VALUES)
    ]


def turns_of_spans(spans: Iterable[Span], of_text: Sequence[Turn] = ()) -> list[Turn]:
    """Return one turn for each span of generated tokens.

    Args:
        of_text: The same turns parsed from text, which supply tool names and outcomes.
    """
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
    """Split `num_tokens` among the turns' outputs and tool results, in proportion to their lengths.

    Args:
        of_text: The turns, with lengths counted from their text.
        ends_in_reply: Whether to include the last turn's tool result.
    """
    parts: list[Span] = []
    for turn in of_text:
        parts += [(True, turn.output_tokens), (False, turn.payload_tokens or 0)]
    if not ends_in_reply:
        parts.pop()
    ends = list(accumulate(size for _, size in parts))
    bounds = [0, *(round(num_tokens * end / ends[-1]) for end in ends)]
    return [(part[0], end - start) for part, (start, end) in zip(parts, pairwise(bounds), strict=True)]
