"""What the finished samples of each prompt have in common: distances from the mean of their time, and recent totals.

Memory: at most `max_prompts` prompts, the least recently finished forgotten first, each `MAX_TURNS + 1` distances and
`MAX_TOTALS` totals. Samples that the caller still holds count fully and may be moved; those that it has settled fade.
"""

from collections import OrderedDict
from typing import Final

import numpy as np

from libra.core.ids import PromptId
from libra.policies.causal.regression import Floats, Ints

MAX_TURNS: Final = 64
"""Turns told apart; above the 58 of the longest trajectory measured (preset terminal_agent)."""
TURNS_COLUMN: Final = MAX_TURNS
"""Column of the number of turns; the columns before are those of the rest at each turn."""
MAX_TOTALS: Final = 16
"""Totals remembered of a prompt: one group of samples as published (arXiv 2606.03077)."""
_FIRST_PROMPTS: Final = 64
"""Prompts that there is room for at first; room doubles."""


class PromptEvidence:
    """See the module. By the slot of a prompt: `sums`, `counts` [prompts, MAX_TURNS + 1] of distances; `totals`
    [prompts, MAX_TOTALS], of the last samples in any order, as shares of a typical total; 0 where there is none."""

    __slots__ = (
        "_keep", "_max_prompts", "_nums", "_settled_counts", "_settled_sums", "_slots", "counts", "sums", "totals"
    )  # fmt: skip

    def __init__(self, max_prompts: int, keep: float) -> None:
        """keep: what is left of a prompt's settled evidence when another of its samples is settled."""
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
        """Row of a prompt that is remembered."""
        return self._slots.get(prompt_id)

    def add(self, prompt_id: PromptId, columns: Ints, distances: Floats, share: float) -> tuple[int, int]:
        """Take in a finished sample. Returns the prompt's slot, and where in `totals` the sample's stands (until
        `MAX_TOTALS` more have come). A slot is good until the prompt is forgotten."""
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
        """The sample will not be moved any more: from now on it fades."""
        sums, counts = self._settled_sums[slot], self._settled_counts[slot]
        self.sums[slot] -= (1 - self._keep) * sums
        self.counts[slot] -= (1 - self._keep) * counts
        sums *= self._keep
        counts *= self._keep
        np.add.at(sums, columns, distances)
        np.add.at(counts, columns, 1.0)

    def _new_slot(self) -> int:
        """An empty row: a new one, or that of the prompt that is forgotten for it."""
        if len(self._slots) >= self._max_prompts:
            _, slot = self._slots.popitem(last=False)
            self._nums[slot] = 0
            for table in (self.sums, self.counts, self._settled_sums, self._settled_counts, self.totals):
                table[slot] = 0.0
            return slot
        slot = len(self._slots)
        if slot == len(self.sums):
            room = min(self._max_prompts, max(_FIRST_PROMPTS, 2 * slot))
            more = ((0, room - slot), (0, 0))
            self.sums, self.counts = np.pad(self.sums, more), np.pad(self.counts, more)
            self._settled_sums = np.pad(self._settled_sums, more)
            self._settled_counts = np.pad(self._settled_counts, more)
            self.totals = np.pad(self.totals, more)
        self._nums.append(0)
        return slot
