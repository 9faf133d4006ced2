"""Reads rollouts that are saved as a prompt and its completion, as verifiers and slime write them."""

import ast
import json
from contextlib import suppress
from itertools import groupby
from typing import Any, Final

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats._agent_logs import with_items_joined
from libra.workloads.formats._calls import decoded
from libra.workloads.formats.messages import (
    BadMessage,
    Message,
    Turn,
    is_message,
    parse_messages,
    parse_rollout,
    text_of,
)

COMPLETIONS: Final = "log of prompts and completions"
FIELDS: Final = {
    "input": ("prompt", "input"),
    "output": ("completion", "response", "output"),
    "prompt_id": ("prompt_id", "example_id", "group_index", "uid", "task_id", "instance_id", "group_id"),
    "reward": ("reward.score", "reward.reward", "reward", "score"),
}
"""The names that are tried in this format, in place of those of other logs."""
_TOOLS: Final = ("tools", "tool_defs", "oai_tools", "info.oai_tools")
READ_KEYS: Final = (*_TOOLS, "tokens", "response_length", "loss_mask")


def stored_messages(value: Any) -> list[Any] | None:
    """Return a list of messages, which may be stored as JSON, or as pandas prints it into a CSV file."""
    value = decoded(value)
    if isinstance(value, str) and value.startswith("[{'"):
        with suppress(ValueError, SyntaxError, RecursionError, MemoryError, TypeError):
            value = ast.literal_eval(value)
        if isinstance(value, str) and "'role': " in value:
            raise BadMessage("a list of messages is stored as text that cannot be read, and not as JSON")
    items = [decoded(item) for item in items_of(value)]
    return with_items_joined(items) if items and is_message(items[0]) else None


def tools_text(record: Any) -> str:
    """Return the definitions of the tools, which are part of the prompt."""
    tools = next(filter(None, (items_of(decoded(value_at(record, path))) for path in _TOOLS)), None)
    return json.dumps(tools, default=str) if tools else ""


def conversation(prompt: Any, completion: Any, preamble: str = "") -> list[Message]:
    """Return the messages of a rollout. All of the prompt is input, even its examples of replies."""
    asked, answered = stored_messages(prompt), stored_messages(completion)
    if answered is None and any(map(is_message, items := items_of(decoded(completion)))):
        answered = items  # Parsing names the message that has no role.
    text = "".join(each.text for each in parse_messages(asked)) if asked else text_of(prompt)
    if answered or completion in ([], "[]"):
        return [Message("user", preamble + text), *parse_messages(answered or [])]
    return parse_rollout(preamble + text, text_of(completion))


def turns_of_tokens(record: Any, estimated: list[Turn]) -> list[Turn] | None:
    """Return the turns of a slime sample from its token ids, or None if it has none. Raises BadMessage.

    Tokens that the loss mask leaves out are tool replies. estimated: the turns of its text, which name the tools.
    """
    tokens, length = items_of(decoded(value_at(record, "tokens"))), value_at(record, "response_length")
    if not tokens or length is None:
        return None
    digits = str(length).strip().removesuffix(".0")
    if not digits.isdecimal() or int(digits) >= len(tokens):
        raise BadMessage(
            f"response_length is {length!s:.40}, but must be a count below its {len(tokens)} tokens"
        )
    mask = items_of(decoded(value_at(record, "loss_mask")))
    if mask and len(mask) != int(digits):
        raise BadMessage(f"loss_mask has {len(mask)} entries, but response_length is {digits}")
    if not any(mask) and len(estimated) > 1:  # Only the text tells where the tools replied.
        return None
    context = len(tokens) - int(digits)
    turns: list[Turn] = []
    for is_generated, run in groupby(map(bool, mask) if any(mask) else [True] * int(digits)):
        size = len(list(run))
        if is_generated:
            turns.append(Turn(context, size, "", True, None, 0))
        elif turns:
            turns[-1] = turns[-1]._replace(tool_name="tool", payload_tokens=size)
        context += size
    if len(turns) != len(estimated):
        return turns
    return [
        turn._replace(tool_name=named.tool_name or turn.tool_name, tool_ok=named.tool_ok)
        for turn, named in zip(turns, estimated, strict=True)
    ]
