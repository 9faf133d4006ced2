"""Per-tool latency statistics, for estimating how much work can overlap with a tool call."""

from collections import deque
from typing import Final

import numpy as np

from libra.policies.prediction.predictor import MAX_TOOLS
from libra.workloads.table import Floats

_WINDOW: Final = 64
"""The number of recent calls kept per tool: enough to include rare fast calls, but few enough to adapt to change."""
_MIN_CALLS: Final = 8
"""The number of calls from which a tool's own latencies are used. It is enough to likely see one fast call in
eight.
"""


class _Calls:
    """The latencies of one tool's recent calls, in seconds."""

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
    """Tracks recent latencies by tool name, to estimate how much other work can overlap with a tool call.

    Each tool keeps its last `_WINDOW` calls. A rarely called tool uses the last `_WINDOW` calls of all tools
    instead. Before the first call, no overlap is assumed. To bound memory, names beyond the first `MAX_TOOLS`
    share one entry.
    """

    __slots__ = ("_all", "_by_tool", "_others")

    def __init__(self) -> None:
        self._all = _Calls()
        self._by_tool: dict[str, _Calls] = {}
        self._others = _Calls()  # Shared by all tools after the first `MAX_TOOLS`.

    def learn(self, tool: str, wait_s: float) -> None:
        """Record that a call of `tool` took `wait_s` seconds. Negative values count as 0."""
        wait_s = max(0.0, wait_s)
        self._all.learn(wait_s)
        calls = self._by_tool.get(tool)
        if calls is None:
            calls = self._others
            if len(self._by_tool) < MAX_TOOLS:
                calls = self._by_tool[tool] = _Calls()
        calls.learn(wait_s)

    def beyond(self, tool: str, work_s: Floats) -> Floats:
        """Return the expected seconds by which background work would outlast a simultaneous call of `tool`.

        Args:
            work_s: A non-empty vector of work durations, in seconds.
        """
        calls = self._by_tool.get(tool, self._others)
        if len(calls) < _MIN_CALLS:
            calls = self._all
        return calls.beyond(work_s) if len(calls) else work_s
