"""How much of a streamed train step is left when its batch is complete.

If group j of a batch completes at `done[j]` of the cycle, and groups from j on are `later[j]` of the step's work, the
step ends at the largest `done[j] * cycle + later[j] * train`. Without streaming that is `cycle + train`.
"""

from dataclasses import dataclass
from typing import Any, Final, Self

import numpy as np

from libra.planner.history import GOLDEN
from libra.workloads.table import Floats, Ints

_NUM_BATCHES: Final = 64
_MOST_POINTS: Final = 16


@dataclass(frozen=True, slots=True, eq=False)
class Arrivals:
    """Shares of the cycle and of the train step, [g], as in the module; the default is a batch that arrives whole."""

    done: Floats
    later: Floats

    @classmethod
    def whole(cls) -> Self:
        """Without streaming."""
        return cls(np.ones(1), np.ones(1))

    @classmethod
    def of(cls, life_s: Floats, tokens: Ints, group_size: int, batch_size: int) -> Self:
        """Means over batches drawn evenly from these trajectories.

        A history does not say which were siblings, so they count as independent, which makes groups complete later.
        """
        num_groups = max(1, batch_size // group_size)
        draws = np.arange(_NUM_BATCHES * num_groups * group_size, dtype=np.float64)
        rows = (draws * draws * GOLDEN % 1.0 * len(life_s)).astype(np.int64)
        rows = rows.reshape(_NUM_BATCHES, num_groups, group_size)
        done_s, work = life_s[rows].max(axis=2), tokens[rows].sum(axis=2)
        order = np.argsort(done_s, axis=1, kind="stable")
        done_s, work = (np.take_along_axis(each, order, axis=1).mean(axis=0) for each in (done_s, work))
        points = np.unique(np.linspace(0, num_groups - 1, _MOST_POINTS).round().astype(np.int64))
        return cls((done_s / done_s[-1])[points], (np.cumsum(work[::-1])[::-1] / work.sum())[points])

    def end_s(self, cycle_s: Any, train_s: Any) -> Any:
        """From the start of the cycle to the end of its train step; numbers or arrays."""
        ends_s = [done * cycle_s + later * train_s for done, later in zip(self.done, self.later, strict=True)]
        return np.maximum.reduce(np.broadcast_arrays(*ends_s))

    def longest_cycle_s(self, end_s: float, train_s: float) -> float:
        """The inverse of `end_s`."""
        return float(((end_s - self.later * train_s) / self.done).min())
