"""Prefix trees of chat messages, used to find which earlier model call an agent's new call continues.

Calls are matched by comparing messages, without tokenizing them.
"""

import json
from collections.abc import Sequence
from typing import Any

from executor.tasks.agents.protocols.protocol import ChatMessage, decoded, split_thought
from libra.workloads.formats import messages as logs


class Node[T]:
    """A node in a prefix tree of chat messages.

    Attributes:
        value: Optional data about the model call whose last message is this node.
    """

    __slots__ = ("_children", "value")

    def __init__(self) -> None:
        self._children: dict[ChatMessage, Node[T]] = {}
        self.value: T | None = None

    def find(self, message: ChatMessage) -> "Node[T] | None":
        """Return the child node for `message`, or None."""
        return self._children.get(message) or self._children.get(_canonical(message))

    def child(self, message: ChatMessage) -> "Node[T]":
        """Return the child node for `message`, creating it if needed."""
        if (node := self._children.get(message)) is None:
            node = self._children[message] = self._children.setdefault(_canonical(message), Node())
        return node


def _canonical(message: ChatMessage) -> ChatMessage:
    """Normalize an assistant message, so that harmless edits by the agent do not prevent a match.

    Agents often strip whitespace, split off the reasoning or re-encode tool arguments.
    """
    if message.role != "assistant":
        return message
    calls = tuple((name, json.dumps(decoded(text), sort_keys=True)) for name, text in message.calls)
    thought, text = split_thought(message.content)
    return ChatMessage(message.role, text.strip(), calls, (thought or message.reasoning).strip())


class History[T]:
    """Prefix trees of the messages in an agent's model calls.

    Each tool list has its own tree, because tools come first in the prompt.
    """

    def __init__(self) -> None:
        self._roots: list[tuple[Any, Node[T]]] = []

    def path(self, tools: Any, messages: Sequence[ChatMessage]) -> list[Node[T]]:
        """Insert the messages and return their nodes. Node i represents the first i + 1 messages."""
        if (node := next((root for known, root in self._roots if known == tools), None)) is None:
            self._roots.append((tools, node := Node()))
        return [node := node.child(message) for message in messages]

    def known_path(self, tools: Any, messages: Sequence[ChatMessage]) -> list[Node[T]]:
        """Return the nodes of the longest known prefix of the messages, without inserting any."""
        node, found = next((root for known, root in self._roots if known == tools), None), list[Node[T]]()
        for message in messages:
            if node is None or (node := node.find(message)) is None:
                break
            found.append(node)
        return found


def tool_outcome(answer: dict[str, Any], next_messages: Sequence[Any]) -> tuple[str, bool]:
    """Infer which tool ran after a model response, and whether it succeeded, from the next request."""
    start = len(next_messages)
    while start and next_messages[start - 1]["role"] != "assistant":
        start -= 1
    results = next_messages[start:] if start else []
    (turn,) = logs.turns_of(logs.parse_messages([answer, *results]), None)
    return turn.tool_name, turn.tool_ok
