"""The FCFS and priority waiting queues of a simulated engine.

FCFS orders requests by arrival and returns a preempted request to the front. PRIORITY always sorts by
ascending (priority, arrival). Both keep `items` in admission order, so the head is `items[0]`.
"""

from bisect import insort
from collections import deque
from operator import attrgetter
from typing import Any, Protocol

from sim.engine.base import Request
from sim.engine.spec import QueueOrder


class Queued(Protocol):
    """A queue entry, which is any object with a `request` attribute."""

    request: Request


class FcfsQueue:
    """A first-come, first-served queue of waiting requests."""

    __slots__ = ("items",)

    def __init__(self) -> None:
        self.items: deque[Any] = deque()

    def push(self, item: Queued) -> None:
        """Append a new request."""
        self.items.append(item)

    def push_back(self, item: Queued) -> None:
        """Return a preempted request to the front of the queue."""
        self.items.appendleft(item)

    def pop_head(self) -> None:
        """Remove the first request."""
        self.items.popleft()

    def remove(self, item: Queued) -> None:
        """Remove an aborted request from any position."""
        self.items.remove(item)


def rank(item: Queued) -> tuple[int, int]:
    """Return a request's priority sort key. The lowest is admitted first, and the highest preempted first."""
    return item.request.priority, item.request.arrival_index


class PriorityQueue:
    """A queue of waiting requests, ordered by ascending (priority, arrival).

    A sorted list suffices, because queues are short enough to cost little next to a step.
    """

    __slots__ = ("items",)

    def __init__(self) -> None:
        self.items: list[Any] = []

    def push(self, item: Queued) -> None:
        """Insert a request in priority order."""
        insort(self.items, item, key=rank)

    def push_back(self, item: Queued) -> None:
        """Reinsert a preempted request in priority order."""
        self.push(item)

    def pop_head(self) -> None:
        """Remove the first request."""
        del self.items[0]

    def remove(self, item: Queued) -> None:
        """Remove an aborted request from any position."""
        self.items.remove(item)


def make_queue(order: QueueOrder) -> FcfsQueue | PriorityQueue:
    """Create an empty waiting queue with the given ordering."""
    return PriorityQueue() if order is QueueOrder.PRIORITY else FcfsQueue()


admission_order = attrgetter("admit_no")
"""A key that sorts running sequences by admission, oldest first."""
