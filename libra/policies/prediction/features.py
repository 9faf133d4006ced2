"""The features of a trajectory and its prompt, and the ridge regression that predicts its log remaining length.

`libra.policies.prediction.window` computes the features for all turns of the fitting window at once, and
`libra.policies.prediction.predictor` for one trajectory in flight. Both use the definitions in this module.

The regression is hierarchical, with separate coefficients for each band (subset) of rows. Each band is shrunk
towards the pooled fit, which is shrunk towards a prior. A band with few rows therefore gets the pooled
coefficients, or the prior's if there are few rows overall.

A prompt's features are length statistics of its finished samples. At most `max_prompts` prompts are stored, and the
least recently finished is evicted first. Each prompt has a fixed-size row: `MAX_TURNS + 1` summed deviations from
the mean over all prompts, and `MAX_TOTALS` total lengths. The recent samples to which the predictor is fitted have
full weight, and each refit may adjust their statistics. Older ("settled") samples are fixed, and their weight
decays.
"""

import math
from collections import OrderedDict
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import numpy as np

from libra.core.ids import PromptId
from libra.workloads.table import Floats, Ints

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

BAND_STARTS: Final = (0, 1, 2, 3, 4, 6, 9, 14, 23)
"""The first turn of each band of turns that share coefficients. Early turns each have a band, then the starts
grow by about 1.5 times.
"""
BANDS: Final = [sum(turn >= start for start in BAND_STARTS) - 1 for turn in range(MAX_TURNS)]
"""For each turn, the index of its band (a range of turns that share regression coefficients)."""
LOG_TURNS: Final = [math.log1p(turn) for turn in range(MAX_TURNS)]
SAMPLE_WEIGHT: Final = 1.0
"""The weight of the global mean, in samples of one prompt. It is (1 - r) / r, with the intraclass correlation
r of about 0.5 in both measured datasets (presets `tau_dialogue` and `terminal_agent`).
"""
RATE_WEIGHT: Final = 1.0
"""The prior precision of a trajectory's log tokens per turn, whose variance between trajectories is about 1."""
FAILURES_WEIGHT: Final = 4.0
"""The number of tool outcomes that weigh as much as all other information on the remaining length.

If the log odds of failure have slope s in the log remaining length, which has variance v, then n outcomes
shift its mean by v s excess / (1 + n v s^2 p (1 - p)). This gives 4 at v = 0.7, s = 2 and p = 0.1.
"""
FAR: Final = 4.0
"""The clipping bound for log features: a factor of exp(4) from typical. Nothing was ever learned beyond it."""
TYPICAL_LOG_SO_FAR: Final = 6.0
_TYPICAL_LOG_PROMPT: Final = 7.0
"""The log token counts at which the length features are 0. They are typical of the workload presets, which
keeps the intercept small.
"""

LEAST_REMAINING: Final = 0.5
"""The smallest remaining length, in tokens, that counts as nonzero. It absorbs rounding errors in relative
lengths.
"""

ONE: Final = 0
SO_FAR: Final = 1
"""The feature index for the log of the tokens generated so far."""
TURN: Final = 2
"""The feature index for the log of the turn number."""
FIRST_PROMPT: Final = 3
"""The feature index for the log length of the first prompt."""
STATE: Final = 4
"""The feature index for the effect of the last tool result's tool, size and status."""
RATE: Final = 5
"""The feature index for log tokens per turn, relative to the norm for the tools called."""
SO_FAR_SQUARED: Final = 6
RATE_SQUARED: Final = 7
SO_FAR_RATE: Final = 8
# Features of the prompt's other finished samples, shrunk towards 0:
PROMPT: Final = 9
"""The feature index for the total length of the prompt's other samples."""
PROMPT_TURNS: Final = 10
"""The feature index for the turn count of the prompt's other samples."""
PROMPT_TURN: Final = 11
"""The feature index for the remaining length of the prompt's other samples at this turn."""
LONGER: Final = 12
"""The feature index for how far the prompt's longer samples continued beyond the current length."""
OVER: Final = 13
"""The feature index for the fraction of the prompt's other samples that had finished by the current length."""
FAILURES: Final = 14
"""The feature index for failed tool calls so far, in excess of the tools' usual rate (`failures_feature`)."""
NUM_FEATURES: Final = 15
PRIOR_COEFFICIENTS: Final = tuple(
    {STATE: 1.0, PROMPT_TURN: 0.5, LONGER: 0.5}.get(feature, 0.0) for feature in range(NUM_FEATURES)
)
"""The regression coefficients before any fit. The tool result's effect counts fully, and the other samples'
remaining lengths by turn and by tokens count half each.
"""


def banded_ridge(
    band: Ints,
    x: Floats,
    y: Floats,
    *,
    num_bands: int,
    prior: Sequence[float],
    num_rows_whole: float,
    num_rows_band: float,
) -> Floats:
    """Fit a ridge regression of `y` [n] on `x` [n, d], with separate coefficients for each subset of rows.

    The coefficients of each subset ("band") are shrunk towards a fit to all rows, which is shrunk towards
    `prior` [d]. The result has shape [num_bands, d].

    Args:
        band: The subset of each row, [n].
        num_rows_whole: The weight of the prior in the fit to all rows, in rows.
        num_rows_band: The weight of the fit to all rows in each subset's fit, in rows.
    """
    size = x.shape[1]
    moments, products = np.zeros((num_bands, size, size)), np.zeros((num_bands, size))
    order = np.argsort(band, kind="stable")
    ends = np.searchsorted(band[order], np.arange(num_bands + 1)).tolist()
    x, y = x[order], y[order]
    for index, (start, end) in enumerate(pairwise(ends)):
        mine = x[start:end]
        moments[index] = mine.T @ mine
        products[index] = mine.T @ y[start:end]
    unit = np.eye(size)
    whole = _solve(
        moments.sum(axis=0) + num_rows_whole * unit,
        products.sum(axis=0) + num_rows_whole * np.array(prior, dtype=np.float64),
    )
    return np.array(
        [
            _solve(own + num_rows_band * unit, product + num_rows_band * whole)
            for own, product in zip(moments, products, strict=True)
        ]
    )


def _solve(matrix: Floats, right: Floats) -> Floats:
    return np.asarray(np.linalg.solve(matrix, right), dtype=np.float64)


class PromptStatistics:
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
        """Return the prompt's row in the length statistics tables, or None if the prompt is not stored."""
        return self._slots.get(prompt_id)

    def add(self, prompt_id: PromptId, columns: Ints, distances: Floats, share: float) -> tuple[int, int]:
        """Record a finished sample of a prompt, and return the row and column at which `totals` stores its length.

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
        """Mark a sample as old, so that its weight decays, once it leaves the predictor's fitting window.

        `slot` is its prompt's row, and `distances` are the log length deviations that it added there at `columns`.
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


def deviation(log_tokens: Floats) -> Floats:
    """Return the regression feature for tokens generated so far, given the logs of the token counts.

    The feature is the clipped difference from a typical log count. Counts must be at least 1.
    """
    return np.clip(log_tokens - TYPICAL_LOG_SO_FAR, -FAR, FAR)


def so_far_feature(tokens: float) -> float:
    """Return the log of the tokens generated so far, minus a typical value and clipped, or 0 for no tokens."""
    return min(max(math.log1p(tokens) - TYPICAL_LOG_SO_FAR, -FAR), FAR) if tokens else 0.0


def failures_feature(excess: Floats, num: Floats) -> Floats:
    """Return the regression feature for how unusually often a trajectory's tool calls have failed.

    Args:
        excess: The number of failed calls minus the expected number.
        num: The number of calls.
    """
    return excess / (1.0 + num / FAILURES_WEIGHT)


def prompt_feature(tokens: float) -> float:
    """Return the log of the first prompt's length in tokens, minus a typical value and clipped."""
    return min(max(math.log1p(tokens) - _TYPICAL_LOG_PROMPT, -FAR), FAR)
