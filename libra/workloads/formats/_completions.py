"""Compatibility wrappers around the prompt and completion reader in `_rollouts/`."""

from typing import Any

from libra.workloads.formats._rollouts import slime
from libra.workloads.formats._rollouts.text import Texts
from libra.workloads.formats._rollouts.text import stored_messages as stored_messages
from libra.workloads.formats._rollouts.text import tools_text as tools_text
from libra.workloads.formats.messages import Message, Turn
from libra.workloads.formats.tokens import TokenCounter


def conversation(prompt: Any, completion: Any, preamble: str = "") -> list[Message]:
    """Convert a rollout's prompt and completion to messages, raising `BadMessage` if malformed."""
    return Texts(TokenCounter(None)).messages(prompt, completion, preamble)


def turns_of_tokens(record: Any, estimated: list[Turn]) -> list[Turn] | None:
    """Derive the turns of a slime sample from its token ids, or return None if it has no ids.

    Raises:
        BadMessage: If the sample is malformed.
    """
    return slime.counted_turns(record, estimated)
