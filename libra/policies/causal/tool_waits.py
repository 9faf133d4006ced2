"""How long tools take, by their name: what can be hidden behind a call that has just begun.

Of each tool the last `_WINDOW` calls count, of all tools together as many for those that have been called too seldom,
and before any call nothing can be hidden. Memory is bounded: `MAX_TOOLS` names, the others share one entry.
"""

from collections import deque
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.policies.causal.predictor import MAX_TOOLS

Floats = npt.NDArray[np.float64]

_WINDOW: Final = 64
"""Calls remembered of a tool: enough that the rare quick ones among slow ones show, few enough to forget a phase."""
_MIN_CALLS: Final = 8
"""Calls from which on a tool speaks for itself: one quick call in eight is seen with some certainty."""


class _Calls:
    """The last waits of one tool, s."""

    __slots__ = ("_known", "_shortest_s", "_sorted")

    def __init__(self) -> None:
        self._known: deque[float] = deque(maxlen=_WINDOW)
        self._sorted: Floats | None = None
        self._shortest_s = 0.0

    def __len__(self) -> int:
        return len(self._known)

    def learn(self, wait_s: float) -> None:
        self._known.append(wait_s)
        self._sorted = None

    def beyond(self, work_s: Floats) -> Floats:
        if self._sorted is None:
            self._sorted = np.sort(np.array(self._known))
            self._shortest_s = float(self._sorted[0])
        if work_s.max() <= self._shortest_s:
            return np.zeros_like(work_s)
        return np.maximum(work_s[:, np.newaxis] - self._sorted, 0.0).mean(axis=1)


class ToolWaits:
    """See the module."""

    __slots__ = ("_all", "_by_tool", "_others")

    def __init__(self) -> None:
        self._all = _Calls()
        self._by_tool: dict[str, _Calls] = {}
        self._others = _Calls()  # of tools whose name came after `MAX_TOOLS` others

    def learn(self, tool: str, wait_s: float) -> None:
        """A call of `tool` took `wait_s` seconds; below 0 counts as 0."""
        wait_s = max(0.0, wait_s)
        self._all.learn(wait_s)
        calls = self._by_tool.get(tool)
        if calls is None:
            calls = self._others
            if len(self._by_tool) < MAX_TOOLS:
                calls = self._by_tool[tool] = _Calls()
        calls.learn(wait_s)

    def beyond(self, tool: str, work_s: Floats) -> Floats:
        """Expected seconds by which work of `work_s` s, [k] and not empty, outlasts a call that begins with it."""
        calls = self._by_tool.get(tool, self._others)
        if len(calls) < _MIN_CALLS:
            calls = self._all
        return calls.beyond(work_s) if len(calls) else work_s
