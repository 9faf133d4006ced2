"""Storage of each group's sampled token chunks, and their queues to the replicas that serve the group.

Memory is bounded. The oldest data is dropped first, which only loses speculative drafts.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

_HISTORY_BYTES: Final = 2**27
_BACKLOG_BYTES: Final = 2**22
_DELIVERY_BYTES: Final = 2**19
"""The size of one delivery. An engine indexes it at once, using about 50 MB of temporary tensors."""
_GROUP_OVERHEAD_BYTES, _CHUNK_OVERHEAD_BYTES = 1024, 48
"""Python's object overhead, counted so that short outputs cannot exceed the memory bound."""


class Outbox:
    """A bounded queue of draft token chunks awaiting delivery to one engine."""

    def __init__(self) -> None:
        self._chunks: deque[bytes] = deque()
        self._is_open = True
        self.num_bytes = 0

    def put(self, chunks: Iterable[bytes]) -> None:
        """Queue chunks, dropping the oldest on overflow. Does nothing after `close`."""
        for chunk in chunks if self._is_open else ():
            self._chunks.append(chunk)
            self.num_bytes += len(chunk)
        while self.num_bytes > _BACKLOG_BYTES:
            self.num_bytes -= len(self._chunks.popleft())

    def take(self) -> bytes:
        """Remove and return the oldest chunks, enough for one delivery."""
        taken = bytearray()
        while self._chunks and len(taken) < _DELIVERY_BYTES:
            taken += self._chunks.popleft()
        self.num_bytes -= len(taken)
        return bytes(taken)

    def close(self) -> None:
        """Discard all queued and future chunks, because the engine is gone."""
        self._chunks.clear()
        self._is_open, self.num_bytes = False, 0


@dataclass(slots=True)
class _Group:
    """The token chunks sampled by one GRPO group. `earlier` is the previous group with the same prompt, or -1."""

    prompt: int
    earlier: int
    chunks: list[bytes] = field(default_factory=list[bytes])
    readers: set[Outbox] = field(default_factory=set[Outbox])
    num_bytes: int = _GROUP_OVERHEAD_BYTES


class History:
    """An LRU cache of the token chunks that each GRPO group has sampled, for speculative drafting."""

    def __init__(self, max_bytes: int = _HISTORY_BYTES) -> None:
        self._max_bytes = max_bytes
        self._groups: OrderedDict[int, _Group] = OrderedDict()
        self._latest: dict[int, int] = {}
        self._num_bytes = 0

    def share(self, group_id: int, prompt: int, outbox: Outbox, chunks: list[bytes]) -> None:
        """Subscribe an engine's outbox to a group, and queue the new chunks for all of the group's subscribers.

        A new subscriber first receives the chunks from the prompt's previous epoch and the group's chunks so
        far.
        """
        group = self._groups.get(group_id)
        if group is None:
            group = self._groups[group_id] = _Group(prompt, self._latest.get(prompt, -1))
            self._latest[prompt] = group_id
            self._num_bytes += group.num_bytes
        self._groups.move_to_end(group_id)
        if outbox not in group.readers:
            group.readers.add(outbox)
            if earlier := self._groups.get(group.earlier):
                outbox.put(earlier.chunks)
            outbox.put(group.chunks)
        for reader in group.readers if chunks else ():
            reader.put(chunks)
        group.chunks += chunks
        added = sum(len(chunk) + _CHUNK_OVERHEAD_BYTES for chunk in chunks)
        group.num_bytes += added
        self._num_bytes += added
        while self._num_bytes > self._max_bytes:
            oldest_id, oldest = self._groups.popitem(last=False)
            self._num_bytes -= oldest.num_bytes
            if self._latest.get(oldest.prompt) == oldest_id:
                del self._latest[oldest.prompt]
