"""Per-prompt length statistics of finished samples, for the remaining-length predictor.

At most `max_prompts` prompts are stored, and the least recently finished is evicted first. Each prompt has a
fixed-size row: `MAX_TURNS + 1` summed deviations from the mean over all prompts, and `MAX_TOTALS` total
lengths. The recent samples to which the predictor is fitted have full weight, and each refit may adjust their
statistics. Older ("settled") samples are fixed, and their weight decays.
"""

from collections import OrderedDict
from typing import Final

import numpy as np

from libra.core.ids import PromptId
from libra.policies.prediction.regression import Floats, Ints

MAX_TURNS: Final = 64
"""The number of turns modeled separately.

It is chosen to exceed the 58 turns of the longest measured trajectory (preset `terminal_agent`).
"""
TURNS_COLUMN: Final = MAX_TURNS
"""The index of the column for the number of turns. Earlier columns are for the remaining length at each turn."""
MAX_TOTALS: Final = 16
"""The number of recent total lengths stored per prompt: one group of the published size (arXiv 2606.03077)."""
_INITIAL_CAPACITY: Final = 64
"""The initial capacity of the tables, in prompts. It doubles as needed."""


class PromptEvidence:
    """Tables of the lengths of each prompt's finished samples, with one row (slot) per prompt.

    Attributes:
        sums: How far the samples' log remaining lengths were from the mean over all prompts, summed, with one
            column per turn. A last column does the same for the log number of turns.
        counts: The number of samples in each entry of `sums`.
        totals: The total lengths of the last `MAX_TOTALS` samples, divided by the typical total. Entries are
            unordered, and 0 if empty.
    """

    __slots__ = (
        "_keep", "_max_prompts", "_nums", "_settled_counts", "_settled_sums", "_slots", "counts", "sums", "totals"
    )  # fmt: skip

    def __init__(self, max_prompts: int, keep: float) -> None:
        """Create empty tables.

        Args:
            keep: The factor by which a prompt's old samples decay each time that another of its samples
                leaves the fitting window.
        """
        self._max_prompts = max_prompts
        self._keep = keep
        self._slots: OrderedDict[PromptId, int] = OrderedDict()
        self._nums: list[int] = []
        self.sums: Floats = np.zeros((0, MAX_TURNS + 1))
        self.counts: Floats = np.zeros((0, MAX_TURNS + 1))
        self._settled_sums: Floats = np.zeros((0, MAX_TURNS + 1))
        self._settled_counts: Floats = np.zeros((0, MAX_TURNS + 1))
        self.totals: Floats = np.zeros((0, MAX_TOTALS))

    def __len__(self) -> int:
        return len(self._slots)

    def slot(self, prompt_id: PromptId) -> int | None:
        """Return the prompt's row in the tables, or None if it is not stored."""
        return self._slots.get(prompt_id)

    def add(self, prompt_id: PromptId, columns: Ints, distances: Floats, share: float) -> tuple[int, int]:
        """Record a finished sample of a prompt, and return the row and column of its entry in `totals`.

        The row is valid until the prompt is evicted, and the column until the prompt has `MAX_TOTALS` more
        samples.

        Args:
            distances: The deviations of the sample's log lengths from the mean, to add at `columns`.
            share: The sample's total length divided by the typical total.
        """
        slot = self._slots.get(prompt_id)
        if slot is None:
            slot = self._slots[prompt_id] = self._new_slot()
        else:
            self._slots.move_to_end(prompt_id)
        np.add.at(self.sums[slot], columns, distances)
        np.add.at(self.counts[slot], columns, 1.0)
        place = self._nums[slot] % MAX_TOTALS
        self._nums[slot] += 1
        self.totals[slot, place] = share
        return slot, place

    def settle(self, slot: int, columns: Ints, distances: Floats) -> None:
        """Start decaying the weight of a sample that is no longer among those the predictor is fitted to.

        The arguments are the sample's row, and its entries in that row of `sums`.
        """
        sums, counts = self._settled_sums[slot], self._settled_counts[slot]
        self.sums[slot] -= (1 - self._keep) * sums
        self.counts[slot] -= (1 - self._keep) * counts
        sums *= self._keep
        counts *= self._keep
        np.add.at(sums, columns, distances)
        np.add.at(counts, columns, 1.0)

    def _new_slot(self) -> int:
        """Return an empty row, evicting the least recently finished prompt if the tables are full."""
        if len(self._slots) >= self._max_prompts:
            _, slot = self._slots.popitem(last=False)
            self._nums[slot] = 0
            for table in (self.sums, self.counts, self._settled_sums, self._settled_counts, self.totals):
                table[slot] = 0.0
            return slot
        slot = len(self._slots)
        if slot == len(self.sums):
            room = min(self._max_prompts, max(_INITIAL_CAPACITY, 2 * slot))
            more = ((0, room - slot), (0, 0))
            self.sums, self.counts = np.pad(self.sums, more), np.pad(self.counts, more)
            self._settled_sums = np.pad(self._settled_sums, more)
            self._settled_counts = np.pad(self._settled_counts, more)
            self.totals = np.pad(self.totals, more)
        self._nums.append(0)
        return slot
