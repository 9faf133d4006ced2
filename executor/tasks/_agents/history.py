"""Finds the earlier call that a new call continues, by comparing messages. Nothing is tokenised for that."""

import json
from collections.abc import Sequence
from typing import Any, Generic, TypeVar

from executor.tasks._agents.protocols.protocol import ChatMessage, decoded, split_thought
from libra.workloads.formats import messages as logs

T = TypeVar("T")


class Node(Generic[T]):
    """A list of messages in a prefix tree. value: what the owner keeps about the call that ended here."""

    __slots__ = ("_children", "value")

    def __init__(self) -> None:
        self._children: dict[ChatMessage, Node[T]] = {}
        self.value: T | None = None

    def find(self, message: ChatMessage) -> "Node[T] | None":
        """Return the node one message further, if there is one."""
        return self._children.get(message) or self._children.get(_canonical(message))

    def child(self, message: ChatMessage) -> "Node[T]":
        """Return the node one message further, adding it if it is new."""
        if (node := self._children.get(message)) is None:
            node = self._children[message] = self._children.setdefault(_canonical(message), Node())
        return node


def _canonical(message: ChatMessage) -> ChatMessage:
    """Agents often strip an answer, split its thought off or encode its arguments again. None of that counts."""
    if message.role != "assistant":
        return message
    calls = tuple((name, json.dumps(decoded(text), sort_keys=True)) for name, text in message.calls)
    thought, text = split_thought(message.content)
    return ChatMessage(message.role, text.strip(), calls, (thought or message.reasoning).strip())


class History(Generic[T]):
    """The calls made so far. Calls with different tools share nothing, since the tools open the prompt."""

    def __init__(self) -> None:
        self._roots: list[tuple[Any, Node[T]]] = []

    def path(self, tools: Any, messages: Sequence[ChatMessage]) -> list[Node[T]]:
        """Return the node of each prefix of the messages; item i stands for the first i + 1."""
        if (node := next((root for known, root in self._roots if known == tools), None)) is None:
            self._roots.append((tools, node := Node()))
        return [node := node.child(message) for message in messages]

    def known_path(self, tools: Any, messages: Sequence[ChatMessage]) -> list[Node[T]]:
        """Return the beginning of `path` that exists already, and add nothing."""
        node, found = next((root for known, root in self._roots if known == tools), None), list[Node[T]]()
        for message in messages:
            if node is None or (node := node.find(message)) is None:
                break
            found.append(node)
        return found


def tool_outcome(answer: dict[str, Any], next_messages: Sequence[Any]) -> tuple[str, bool]:
    """Infer which tool ran after an answer, and whether it succeeded, from the end of the next call's messages."""
    start = len(next_messages)
    while start and next_messages[start - 1]["role"] != "assistant":
        start -= 1
    results = next_messages[start:] if start else []
    (turn,) = logs.turns_of(logs.parse_messages([answer, *results]), None)
    return turn.tool_name, turn.tool_ok
