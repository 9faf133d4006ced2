"""The released calls that read prompts and completions. The reader itself is in `_rollouts/`."""

from typing import Any

from libra.workloads.formats._rollouts import slime
from libra.workloads.formats._rollouts.text import Texts
from libra.workloads.formats._rollouts.text import stored_messages as stored_messages
from libra.workloads.formats._rollouts.text import tools_text as tools_text
from libra.workloads.formats.messages import Message, Turn
from libra.workloads.formats.tokens import TokenCounter


def conversation(prompt: Any, completion: Any, preamble: str = "") -> list[Message]:
    """Return the messages of a rollout. Raises BadMessage."""
    return Texts(TokenCounter(None)).messages(prompt, completion, preamble)


def turns_of_tokens(record: Any, estimated: list[Turn]) -> list[Turn] | None:
    """Return the turns of a slime sample from its token ids, or None if it has none. Raises BadMessage."""
    return slime.counted_turns(record, estimated)
