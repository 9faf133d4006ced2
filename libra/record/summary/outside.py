"""Measures the time that straggler trajectories spend outside the inference engines."""

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import numpy.typing as npt

PARTS: Final = {
    "straggler_start_share": "starting_s",
    "straggler_tool_share": "in_tools_s",
    "straggler_reward_share": "in_reward_s",
    "straggler_slot_wait_share": "slot_wait_s",
    "straggler_reward_wait_share": "reward_wait_s",
}
"""The `trajectories` column that each straggler metric divides by the total duration, `life_s`."""
_COLUMNS: Final = ("life_s", *PARTS.values())
_UNIT_S: Final = 1e-6
"""The unit to which times are rounded, so that sums are exact and independent of row order."""

_Times = npt.NDArray[np.float64]


class OutsideTimes:
    """An accumulator of the time that stragglers spend outside the inference engines.

    A straggler is the last trajectory of a train step's batch to finish. The time is split into environment
    startup, tool calls, rewards and waits at their concurrency limits. Only one row per step is kept in
    memory.
    """

    def __init__(self) -> None:
        self._stragglers: dict[int, tuple[tuple[float, int], _Times]] = {}
        self._all = np.zeros(len(_COLUMNS))
        self._count = 0

    def add(self, trajectories: Mapping[str, Any]) -> None:
        """Accumulate rows of the `trajectories` table, ignoring those without timings."""
        is_known = np.isfinite(trajectories["life_s"])
        times = np.rint(np.stack([trajectories[name][is_known] for name in _COLUMNS], axis=1) / _UNIT_S)
        self._all += times.sum(axis=0)
        self._count += len(times)
        steps, finished_s, ids = (
            trajectories[name][is_known] for name in ("train_step", "finished_s", "trajectory_id")
        )
        order = np.lexsort((ids, finished_s, steps))
        is_last = np.diff(steps[order], append=-2) != 0
        for row in order[is_last & (steps[order] >= 0)].tolist():
            step, ended = int(steps[row]), (float(finished_s[row]), int(ids[row]))
            if step not in self._stragglers or ended > self._stragglers[step][0]:
                self._stragglers[step] = ended, times[row].copy()

    def figures(self) -> dict[str, float]:
        """Return the fractions of straggler trajectories' time spent on startup, tools, rewards and waiting.

        Without a train step, all trajectories count. The result also has the mean wait at concurrency limits,
        and is empty if no trajectory has timings.
        """
        straggler_times = [times for _, times in self._stragglers.values()]
        total_time, *parts = (np.sum(straggler_times, axis=0) if straggler_times else self._all).tolist()
        if not total_time:
            return {}
        total = dict(zip(_COLUMNS, self._all.tolist(), strict=True))
        found = {name: part / total_time for name, part in zip(PARTS, parts, strict=True)}
        waited_s = (total["slot_wait_s"] + total["reward_wait_s"]) * _UNIT_S
        return found | {"slot_wait_mean_s": waited_s / self._count}
