"""Models how much of a train step overlaps with rollout under streaming training.

Suppose that group j of a batch completes at fraction `done[j]` of the rollout cycle, and groups j and later
make up fraction `later[j]` of the training work. The step then ends at the maximum of `done[j] * cycle +
later[j] * train`. Without streaming, this is `cycle + train`.
"""

from dataclasses import dataclass
from typing import Any, Final, Self

import numpy as np

from libra.planner.history import GOLDEN
from libra.workloads.table import Floats, Ints

_NUM_BATCHES: Final = 64
_MAX_POINTS: Final = 16


@dataclass(frozen=True, slots=True, eq=False)
class Arrivals:
    """A profile of when a batch's groups reach the trainer, for modelling streaming training.

    Attributes:
        done: When each group completes, as a fraction of the batch's rollout time, in ascending order.
        later: For each group, the fraction of the batch's training work in it and all later groups.
    """

    done: Floats
    later: Floats

    @classmethod
    def whole(cls) -> Self:
        """Return the profile of a batch that arrives all at once, as it does without streaming."""
        return cls(np.ones(1), np.ones(1))

    @classmethod
    def of(cls, life_s: Floats, tokens: Ints, group_size: int, batch_size: int) -> Self:
        """Estimate when a batch's groups complete, averaged over batches sampled from past trajectories.

        The batches are drawn evenly from the given trajectories. Group membership is not recorded, so a
        group's trajectories are treated as independent. This overestimates its completion time.

        Args:
            life_s: Each trajectory's latency.
            tokens: Each trajectory's length.
        """
        num_groups = max(1, batch_size // group_size)
        draws = np.arange(_NUM_BATCHES * num_groups * group_size, dtype=np.float64)
        rows = (draws * draws * GOLDEN % 1.0 * len(life_s)).astype(np.int64)
        rows = rows.reshape(_NUM_BATCHES, num_groups, group_size)
        done_s, work = life_s[rows].max(axis=2), tokens[rows].sum(axis=2)
        order = np.argsort(done_s, axis=1, kind="stable")
        done_s, work = (np.take_along_axis(each, order, axis=1).mean(axis=0) for each in (done_s, work))
        points = np.unique(np.linspace(0, num_groups - 1, _MAX_POINTS).round().astype(np.int64))
        return cls((done_s / done_s[-1])[points], (np.cumsum(work[::-1])[::-1] / work.sum())[points])

    def end_s(self, cycle_s: Any, train_s: Any) -> Any:
        """Return the time from the start of rollout to the end of the train step, for scalars or arrays."""
        ends_s = [done * cycle_s + later * train_s for done, later in zip(self.done, self.later, strict=True)]
        return np.maximum.reduce(np.broadcast_arrays(*ends_s))

    def longest_cycle_s(self, end_s: float, train_s: float) -> float:
        """Return the longest that a batch's rollout may take if training on it is to end by `end_s`.

        Both times count from the start of rollout.
        """
        return float(((end_s - self.later * train_s) / self.done).min())
