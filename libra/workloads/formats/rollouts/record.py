"""The common `Rollout` type for all log formats, and its conversion to a table of turns.

`turns_of_spans` builds turns from the token counts that a log records. The logged text is then used only to identify
tools and their failures, and to split counts that cover several turns.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby, pairwise
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np

from libra.core.findings import Finding
from libra.system.tables.table import Ints, Table
from libra.workloads.formats.messages import BadMessage, Turn

Span: TypeAlias = tuple[bool, int]
"""A run of consecutive tokens, as (whether the model generated them, token count)."""
_FALSE_VALUES: Final = (0, None, "0", "0.0", "false", "False")


@dataclass(slots=True)
class Rollout:
    """One sampled trajectory parsed from a log. String fields are empty if the log lacks them.

    Attributes:
        turns: The model's generations, each with the environment's reply.
        is_counted: Whether the token counts come from the log.
        step: The train step.
        prompt: A prompt id that is stable across epochs.
        group: The group id. By default, a prompt's rollouts in one step form a group.
        reward: The reward as logged.
        remarks: Assumptions made in parsing, each worded to follow a count, as in "12 rollouts have".
        continues: Whether these turns belong to the previous rollout, which was logged in several parts.
        forked_tokens: Tokens trained on in addition to the final context, from earlier LLM calls that are
            trained as separate sequences.
        is_padding: Whether the trainer added this row to fill a batch.
        source: The dataset or environment.
        start_s: The sandbox startup time.
    """

    turns: list[Turn]
    is_counted: bool = False
    name: str = ""
    step: str = ""
    prompt: str = ""
    group: str = ""
    reward: Any = None
    remarks: tuple[Finding, ...] = ()
    continues: bool = False
    forked_tokens: int = 0
    is_padding: bool = False
    source: str = ""
    start_s: float | None = None


def identity_of(prompt: object) -> str:
    """Derive an id for a prompt by hashing its text or tokens."""
    return hashlib.sha256(ascii(prompt).encode()).hexdigest()[:32]


def date_groups_by_their_end(rollouts: Sequence[Rollout]) -> None:
    """Give all rollouts of a group the latest train step among them.

    This is for frameworks in which a group's rollouts can finish in different steps.
    """
    last: dict[tuple[str, str, str], int] = {}
    dated = [each for each in rollouts if each.group and each.step.isdecimal()]
    for rollout in dated:
        key = rollout.source, rollout.group, rollout.prompt
        last[key] = max(last.get(key, 0), int(rollout.step))
    for rollout in dated:
        rollout.step = str(last[rollout.source, rollout.group, rollout.prompt])


def group_numbers(rollouts: Sequence[Rollout]) -> Ints | None:
    """Return each rollout's group number, or None if the log has no group ids."""
    if not any(each.group for each in rollouts):
        return None
    numbers: dict[tuple[str, str, str], int] = {}
    keys = [(each.step, each.source, each.group or f"\0{each.prompt}") for each in rollouts]
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], dtype=np.int64)


def turn_table(path: Path, rollouts: Sequence[Rollout]) -> Table:
    """Build a table with one row per turn, omitting columns that have no values."""
    prompts: dict[tuple[str, str, str], str] = {}
    rows: list[tuple[Any, ...]] = []
    for rollout, name in zip(rollouts, _unique_names(rollouts), strict=True):
        prompt = rollout.prompt
        # A group has one prompt id, even if the environment rewords the prompt for each sample.
        if rollout.group:
            prompt = prompts.setdefault(
                (rollout.step, rollout.source, rollout.group), prompt or rollout.group
            )
        facts = rollout.step or None, prompt or None, rollout.reward, rollout.source or None, rollout.start_s
        for number, turn in enumerate(rollout.turns):
            forked_tokens = rollout.forked_tokens if number == 0 else 0
            rows.append((name, number, *facts, forked_tokens or None, *turn))
    of_rollout = ("step", "prompt_id", "reward", "data_source", "start_latency_s")
    names = ("trajectory_id", "turn", *of_rollout, "forked_tokens", *Turn._fields)
    columns = zip(names, map(list, zip(*rows, strict=True)), strict=True)
    known = {name: values for name, values in columns if any(value is not None for value in values)}
    return Table(path, known, range(1, len(rows) + 1), "turn")


def _unique_names(rollouts: Sequence[Rollout]) -> list[str]:
    """Return the rollouts' names, with a suffix such as `#2` on duplicates."""
    names: dict[str, None] = {}
    uses = Counter[str]()
    for rollout in rollouts:
        name = rollout.name
        uses[rollout.name] += 1
        number = uses[rollout.name] - 1
        while name in names:
            number += 1
            name = f"{rollout.name}#{number}"
        names[name] = None
    return list(names)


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
