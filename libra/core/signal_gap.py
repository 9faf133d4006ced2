"""Decides when enough groups in a row have had no learning signal to conclude that no more will come."""

from collections import deque
from math import ceil
from typing import Final

MIN_GROUPS: Final = 500
MIN_BATCHES: Final = 5
_GAP_FACTOR: Final = 16
"""How many usual gaps must pass. If signals come at random, so long a gap has a probability of e ** -16, or 1e-7."""
_NUM_GAPS: Final = 64


class SignalGap:
    """A counter of the groups since the last one with a learning signal.

    Args:
        least: The number of such groups below which the evidence never suffices.

    Attributes:
        num_groups: The groups in a row without a signal.
    """

    def __init__(self, least: int) -> None:
        self.num_groups, self._least = 0, least
        self._gaps = deque[float](maxlen=_NUM_GAPS)

    def add(self, num_groups: int, num_with_signal: int) -> None:
        """Count some groups, of which `num_with_signal` had a signal."""
        self.num_groups += num_groups
        if num_with_signal:
            self._gaps.extend([self.num_groups / num_with_signal] * min(num_with_signal, _NUM_GAPS))
            self.num_groups = 0

    @property
    def limit(self) -> int:
        """The number of groups in a row that shows that the signal has ended. It is higher if signals were rare."""
        usual = sum(self._gaps) / len(self._gaps) if self._gaps else 0.0
        return max(self._least, ceil(_GAP_FACTOR * usual))

    @property
    def is_over(self) -> bool:
        """Whether the signal has ended."""
        return self.num_groups >= self._least and self.num_groups >= self.limit


def least_groups(groups_per_step: int) -> int:
    """Return the fewest groups in a row without a signal that end a run by default."""
    return max(MIN_GROUPS, MIN_BATCHES * groups_per_step)
