"""Fitting of the remaining-length predictor to a sliding window of finished trajectories.

The fit is leave-one-out: each trajectory is excluded from the statistics of its own prompt.

The regression errors are not a single bell curve. Some prompts' samples are near copies, because the agent solves
the task the same way each time. Others have little in common, and two samples cannot show which case applies.

The remaining length is therefore a mixture: with some weight it matches another sample of the prompt, within
`SIBLING_SIGMA`, and otherwise it is spread around the estimate. Expectation maximization fits the weight and
the error histograms jointly. The weight tends to 0 if samples have little in common, or if the estimate
already explains them.
"""

import math
from bisect import bisect_right
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from libra.policies.prediction import features as ft
from libra.policies.prediction.features import (
    BAND_STARTS,
    MAX_TURNS,
    TURNS_COLUMN,
    PromptStatistics,
    banded_ridge,
)
from libra.policies.prediction.remaining_length import (
    BIN_WIDTH,
    NUM_BINS,
    SIBLING_SIGMA,
    Shape,
    bins_of,
    normal_mass,
)
from libra.workloads.table import Floats, Ints

_PRIOR_ROWS: Final = 20.0
"""The weight of the prior, in regression rows (turns). It equals one or two trajectories."""
_SPREAD_WEIGHT: Final = 50.0
"""The weight, in regression rows, of the pooled error histogram against that of one class. It is also the
weight of the prior `_INITIAL_SIBLING_WEIGHT`.
"""
_INITIAL_SIBLING_WEIGHT: Final = 0.3
"""The initial mixture weight of sibling samples. It lies between the values fitted on the two measured
datasets, 0.43 and 0.17 (docs/studies/routing.md).
"""
_NUM_ROUNDS: Final = 8
"""The number of expectation maximization rounds. By then, a round changes no weight by more than 0.01 on the
measured datasets and presets. Stopping early stays nearer to the initial weight: 30 rounds end up to 0.09
away.
"""
_CLASS_LIMITS: Final = (0.5, 3.5)
"""The boundaries between no, few and many finished samples of a prompt. Decay makes the counts fractional."""
NUM_CLASSES: Final = len(_CLASS_LIMITS) + 1

_STATE_WEIGHT: Final = 20.0
"""The weight of the overall mean, in tool results, against one result category's mean. Rows of one trajectory
are correlated.
"""
_TURN_WEIGHT: Final = 5.0
"""The weight, in rows, of the previous turn's mean against a turn's own. It also shrinks per-tool statistics,
in calls.
"""
_BAND_WEIGHT: Final = 100.0
"""The weight, in rows, of the coefficients pooled over all turns against those of one range of turns."""
_MIN_VARIANCE: Final = 0.05
"""The floor on the variance of a tool's log tokens per turn, which limits the influence of any one turn."""


def known_class(num_samples: float) -> int:
    """Classify a prompt's number of finished samples as none (0), few (1) or many (2)."""
    return bisect_right(_CLASS_LIMITS, num_samples)


class Spread(NamedTuple):
    """The fitted error distributions of the remaining-length predictor.

    Both fields distinguish prompts with no, few and many finished samples (`known_class`).

    Attributes:
        shapes: The histograms of log errors, indexed by range of turns and then by that class.
        sibling_weights: For each class, the probability that a trajectory ends like another sample of its
            prompt.
    """

    shapes: list[list[Shape]]
    sibling_weights: list[float]


def no_spread(sigma: float) -> Spread:
    """Return the length predictor's error distributions before any fit: log-normal, with the given `sigma`."""
    return Spread([[Shape(normal_mass(sigma))] * NUM_CLASSES for _ in BAND_STARTS], [0.0] * NUM_CLASSES)


def sibling_density(log_remaining: Floats, siblings: Floats, counts: Floats) -> Floats:
    """Return how likely each log remaining length is, judging by the prompt's other samples.

    This is a Gaussian kernel density estimate, or NaN for a row whose weights are all 0.

    Args:
        log_remaining: The log remaining lengths, [n].
        siblings: The log remaining lengths of the other samples, [n, m].
        counts: The weights of the other samples, [n, m].
    """
    far = np.square(log_remaining[:, np.newaxis] - siblings) / (2 * SIBLING_SIGMA**2)
    total = counts.sum(axis=1)
    density = (counts * np.exp(-far)).sum(axis=1) / (SIBLING_SIGMA * math.sqrt(2 * math.pi))
    return np.where(total > 0, density / np.where(total > 0, total, 1.0), np.nan)


def fit_spread(band: Ints, num_known: Floats, errors: Floats, by_siblings: Floats, sigma: float) -> Spread:
    """Fit the length predictor's error distributions by expectation maximization.

    Each array has one entry per turn of the fitted trajectories.

    Args:
        band: The index of the range of turns that the turn falls in.
        num_known: The number of the prompt's other finished samples.
        errors: The log residuals of the regression.
        by_siblings: How likely the true remaining length is, judging by those samples (`sibling_density`).
        sigma: The sigma of the log-normal prior.
    """
    known = np.searchsorted(np.array(_CLASS_LIMITS), num_known, side="right")
    size = (len(BAND_STARTS), NUM_CLASSES, NUM_BINS)
    cell = (band * NUM_CLASSES + known) * NUM_BINS + bins_of(errors)
    rows = np.flatnonzero(~np.isnan(by_siblings))
    of_rows, density = known[rows], by_siblings[rows]
    num = np.bincount(of_rows, minlength=NUM_CLASSES)
    weights = np.where(num > 0, _INITIAL_SIBLING_WEIGHT, 0.0)
    alone = np.ones(len(errors))
    mass = _mass(cell, alone, size, sigma)
    for _ in range(_NUM_ROUNDS if len(rows) else 0):
        around = (mass / mass.sum(axis=2, keepdims=True)).ravel()[cell[rows]] / BIN_WIDTH
        sibling = weights[of_rows] * density
        share = sibling / (sibling + (1 - weights[of_rows]) * around)
        alone[rows] = 1 - share
        sums = np.bincount(of_rows, share, NUM_CLASSES)
        weights = np.where(
            num > 0, (sums + _SPREAD_WEIGHT * _INITIAL_SIBLING_WEIGHT) / (num + _SPREAD_WEIGHT), 0.0
        )
        mass = _mass(cell, alone, size, sigma)
    return Spread([[Shape(each) for each in of_band] for of_band in mass], weights.tolist())


def _mass(cell: Ints, weight: Floats, size: tuple[int, int, int], sigma: float) -> Floats:
    """Return weighted histograms of prediction errors, each smoothed towards the histogram of all errors.

    Smoothing gives every bin near 0 a positive mass.

    Args:
        cell: Each error's flat index into the result.
        size: The result's shape: (ranges of turns, classes of sample count, bins).
    """
    mass = np.bincount(cell, weight, math.prod(size)).reshape(size)
    whole = mass.sum(axis=(0, 1)) + _PRIOR_ROWS * normal_mass(sigma)
    return mass + whole * (_SPREAD_WEIGHT / whole.sum())


@dataclass(slots=True, init=False, eq=False)
class Sample:
    """The regression data of one finished trajectory, with one array entry per turn unless noted.

    Attributes:
        failed, log_tokens, tool: One entry per tool call.
        distances: The deviations of the log remaining lengths from the mean, plus one for the log number of
            turns.
        columns: The column of the per-prompt statistics for each of `distances`.
        share: The total length divided by the typical total, exp(means[0]).
    """

    columns: Ints
    distances: Floats
    failed: list[bool]
    log_prompt: float
    log_remaining: Floats
    log_tokens: Floats
    log_turns: float
    place: int
    slot: int
    so_far: Floats
    share: float
    state: list[int]
    tool: list[int]
    total: float


class Prior(NamedTuple):
    """The log-normal prior on a trajectory's remaining length."""

    log_median: float
    sigma: float


class Estimates(NamedTuple):
    """The fitted parameters of the remaining-length predictor.

    Attributes:
        means: The mean log remaining length at each turn, followed by the mean log number of turns.
        effects: The shift in log remaining length after each category of tool result.
        tools: For each tool, the mean and inverse variance of the calling turn's log tokens, and the failure
            rate.
        coefficients: The regression coefficients for each range of turns.
    """

    means: Floats
    mean_list: list[float]
    effects: list[float]
    tools: list[tuple[float, float, float]]
    coefficients: list[list[float]]
    spread: Spread


def no_estimates(prior: Prior) -> Estimates:
    """Return the predictor's initial parameters, based only on the prior."""
    means = np.full(MAX_TURNS + 1, prior.log_median)
    means[TURNS_COLUMN] = 1.0
    return Estimates(
        means,
        means.tolist(),
        [],
        [],
        [list(ft.PRIOR_COEFFICIENTS) for _ in ft.BAND_STARTS],
        no_spread(prior.sigma),
    )


class Fit:
    """One fit of the remaining-length predictor to a non-empty window of finished trajectories.

    Fitting modifies its inputs. The samples and the per-prompt statistics store lengths relative to the mean,
    so both are updated for the new mean.
    """

    def __init__(
        self,
        window: Collection[Sample],
        statistics: PromptStatistics,
        prior: Prior,
        *,
        progress: bool,
        num_states: int,
        num_tools: int,
    ) -> None:  # fmt: skip
        """Flatten the window into one regression row per turn.

        Args:
            statistics: The per-prompt length statistics.
            progress: Whether to use a trajectory's tokens so far and tokens per turn as features.
            num_states: The number of distinct tool result categories.
            num_tools: The number of distinct tools.
        """
        self._window = window
        self._statistics = statistics
        self._prior = prior
        self._progress = progress
        self._num_states = num_states
        self._num_tools = num_tools
        self._columns = np.concatenate([sample.columns for sample in window])
        self._lengths = np.array([len(sample.columns) for sample in window])
        self._starts = np.cumsum(self._lengths) - self._lengths
        self._is_turn = self._columns != TURNS_COLUMN
        self._turn = self._columns[self._is_turn]
        self._who = np.repeat(np.arange(len(window)), self._lengths - 1)
        self._slots = np.array([sample.slot for sample in window])

    def estimates(self) -> Estimates:
        """Fit and return all of the predictor's parameters."""
        values = np.concatenate(
            [part for each in self._window for part in (each.log_remaining, (each.log_turns,))]
        )
        means = self._means(values)
        distances = self._recenter(values - means[self._columns], math.exp(-means[0]))
        y = distances[self._is_turn]
        state = np.array([state for sample in self._window for state in sample.state])
        effects = self._effects(state, y)
        tools = self._tools()
        x = np.zeros((len(y), ft.NUM_FEATURES))
        x[:, ft.ONE] = 1.0
        x[:, ft.TURN] = np.array(ft.LOG_TURNS)[self._turn]
        x[:, ft.FIRST_PROMPT] = np.array([sample.log_prompt for sample in self._window])[self._who]
        x[:, ft.STATE] = np.where(state >= 0, np.append(effects, 0.0)[state], 0.0)
        so_far = np.concatenate([sample.so_far for sample in self._window]) * self._progress
        after_return = np.ones(len(y), dtype=np.bool_)
        after_return[self._starts - np.arange(len(self._starts))] = False
        own = np.zeros((len(y), 3))
        own[after_return] = tools[
            np.array([code for each in self._window for code in each.tool], dtype=np.int64)
        ]
        self._add_failures(x, after_return, own)
        if self._progress:
            self._add_progress(x, so_far, after_return, own)
        num, by_siblings = np.zeros(len(y)), np.full(len(y), np.nan)
        if (self._slots >= 0).all():
            num, by_siblings = self._add_prompts(x, so_far, distances, means)
        band = np.array(ft.BANDS)[self._turn]
        coefficients = banded_ridge(
            band, x, y, num_bands=len(ft.BAND_STARTS), prior=ft.PRIOR_COEFFICIENTS, num_rows_whole=_PRIOR_ROWS,
            num_rows_band=_BAND_WEIGHT,
        )  # fmt: skip
        errors = y - (x * coefficients[band]).sum(axis=1)
        return Estimates(
            means,
            means.tolist(),
            effects.tolist(),
            [(mean, precision, rate) for mean, precision, rate in tools.tolist()],
            coefficients.tolist(),
            fit_spread(band, num, errors, by_siblings, self._prior.sigma),
        )

    def _means(self, values: Floats) -> Floats:
        """Return the mean log remaining length by turn, followed by the mean log number of turns.

        Each turn's mean is shrunk towards the previous turn's.
        """
        sums = np.bincount(self._columns, values, MAX_TURNS + 1).tolist()
        counts = np.bincount(self._columns, minlength=MAX_TURNS + 1).tolist()
        means: list[float] = []
        before, weight = self._prior.log_median, 1.0
        for turn in range(MAX_TURNS):
            before = (sums[turn] + weight * before) / (counts[turn] + weight)
            weight = _TURN_WEIGHT
            means.append(before)
        return np.array([*means, sums[TURNS_COLUMN] / counts[TURNS_COLUMN]])

    def _recenter(self, distances: Floats, scale: float) -> Floats:
        old = np.concatenate([sample.distances for sample in self._window])
        if (self._slots >= 0).all():
            np.add.at(
                self._statistics.sums, (np.repeat(self._slots, self._lengths), self._columns), distances - old
            )
        for sample, start, num in zip(
            self._window, self._starts.tolist(), self._lengths.tolist(), strict=True
        ):
            sample.distances = distances[start : start + num]
            before, sample.share = sample.share, sample.total * scale
            if sample.slot >= 0 and self._statistics.totals[sample.slot, sample.place] == before:
                self._statistics.totals[sample.slot, sample.place] = sample.share
        return distances

    def _effects(self, state: Ints, y: Floats) -> Floats:
        """Return the mean deviation in log remaining length (`y`) per tool result category, shrunk towards 0."""
        known = state >= 0
        counts = np.bincount(state[known], minlength=self._num_states)
        return np.bincount(state[known], y[known], self._num_states) / (counts + _STATE_WEIGHT)

    def _tools(self) -> Floats:
        """Return three statistics for each tool.

        They are the mean log tokens of the turns that call the tool, the inverse variance of those log tokens
        within a trajectory, and the tool's failure rate.
        """
        tool = np.array([code for sample in self._window for code in sample.tool], dtype=np.int64)
        log_tokens = np.concatenate([sample.log_tokens for sample in self._window])
        if not len(tool):
            return np.tile((ft.TYPICAL_LOG_SO_FAR, 1.0, 0.0), (self._num_tools, 1))
        counts = np.bincount(tool, minlength=self._num_tools)
        sums = np.bincount(tool, log_tokens, self._num_tools)
        means = (sums + _TURN_WEIGHT * log_tokens.mean()) / (counts + _TURN_WEIGHT)
        distance = log_tokens - means[tool]
        nums = self._lengths - 2
        who = np.repeat(np.arange(len(nums)), nums)
        num = np.maximum(nums, 1)
        within = distance - (np.bincount(who, distance, len(nums)) / num)[who]
        freedom = np.bincount(tool, (1 - 1 / num)[who], self._num_tools)
        squares = np.bincount(tool, within**2, self._num_tools)
        pooled = (squares.sum() + 1.0) / (freedom.sum() + 1.0)
        variance = (squares + _TURN_WEIGHT * pooled) / (freedom + _TURN_WEIGHT)
        failed = np.array([each for sample in self._window for each in sample.failed], dtype=np.float64)
        rates = (np.bincount(tool, failed, self._num_tools) + _TURN_WEIGHT * failed.mean()) / (
            counts + _TURN_WEIGHT
        )
        return np.column_stack([means, 1 / np.maximum(variance, _MIN_VARIANCE), rates])

    def _add_failures(self, x: Floats, after_return: npt.NDArray[np.bool_], own: Floats) -> None:
        """Fill in the column of the feature matrix `x` that counts failed tool calls beyond the expected number.

        Args:
            after_return: Whether each row follows a tool result.
            own: For each row, that tool's statistics, with the failure rate last.
        """
        excess = -own[:, 2]
        excess[after_return] += [each for sample in self._window for each in sample.failed]
        num = self._cumsum_per_trajectory(after_return.astype(np.float64))
        x[:, ft.FAILURES] = ft.failures_feature(self._cumsum_per_trajectory(excess), num)

    def _add_progress(
        self, x: Floats, so_far: Floats, after_return: npt.NDArray[np.bool_], own: Floats
    ) -> None:
        at_start = so_far == 0
        x[:, ft.SO_FAR] = np.where(at_start, 0.0, ft.deviation(np.log1p(so_far)))
        log_tokens = np.zeros(len(x))
        log_tokens[after_return] = np.concatenate([sample.log_tokens for sample in self._window])
        mean, precision, _ = own.T
        rate = self._cumsum_per_trajectory(precision * (log_tokens - mean)) / (
            self._cumsum_per_trajectory(precision) + ft.RATE_WEIGHT
        )
        x[:, ft.RATE] = np.clip(rate, -ft.FAR, ft.FAR)
        x[:, ft.SO_FAR_SQUARED] = x[:, ft.SO_FAR] ** 2
        x[:, ft.RATE_SQUARED] = x[:, ft.RATE] ** 2
        x[:, ft.SO_FAR_RATE] = x[:, ft.SO_FAR] * x[:, ft.RATE]

    def _cumsum_per_trajectory(self, values: Floats) -> Floats:
        """Return the cumulative sums of `values` within each trajectory.

        Each trajectory's first value must be 0.
        """
        sums = np.cumsum(values)
        return sums - sums[self._starts - np.arange(len(self._starts))][self._who]

    def _add_prompts(
        self, x: Floats, so_far: Floats, distances: Floats, means: Floats
    ) -> tuple[Floats, Floats]:
        """Fill in the columns of the feature matrix `x` that describe other samples of the same prompt.

        Returns:
            For each row, the number of other samples, and the density of the row's remaining length under
                theirs (`sibling_density`).
        """
        statistics, sample_of_row, turn = self._statistics, self._who, self._turn
        own_sums, own_counts = np.zeros((2, len(self._slots), MAX_TURNS + 1))
        owner = np.repeat(np.arange(len(self._slots)), self._lengths)
        np.add.at(own_sums, (owner, self._columns), distances)
        np.add.at(own_counts, (owner, self._columns), 1.0)
        counts, sums = statistics.counts[self._slots] - own_counts, statistics.sums[self._slots] - own_sums
        shrunk = sums / (counts + ft.SAMPLE_WEIGHT)
        x[:, ft.PROMPT] = shrunk[sample_of_row, 0]
        x[:, ft.PROMPT_TURNS] = shrunk[sample_of_row, TURNS_COLUMN]
        x[:, ft.PROMPT_TURN] = shrunk[sample_of_row, turn]
        totals = statistics.totals[self._slots]
        own = (np.arange(len(totals)), np.array([sample.place for sample in self._window]))
        mine = np.array([sample.share for sample in self._window])
        # Exclude each sample's own total, unless a later sample has overwritten it.
        totals[own] = np.where(totals[own] == mine, 0.0, totals[own])
        remaining = totals[sample_of_row] * math.exp(means[0]) - so_far[:, np.newaxis]
        longer = remaining > ft.LEAST_REMAINING
        num_longer = longer.sum(axis=1)
        logs = np.where(longer, np.log(np.where(longer, remaining, 1.0)) - means[turn][:, np.newaxis], 0.0)
        num = (totals > 0).sum(axis=1)[sample_of_row]
        x[:, ft.LONGER] = logs.sum(axis=1) / (num_longer + ft.SAMPLE_WEIGHT)
        x[:, ft.OVER] = (num - num_longer) / (num + ft.SAMPLE_WEIGHT)
        num_known, num_turn = counts[sample_of_row, TURNS_COLUMN], counts[sample_of_row, turn]
        at_turn = sums[sample_of_row, turn] / np.where(num_turn > 0, num_turn, 1.0)
        by_siblings = sibling_density(
            distances[self._is_turn],
            np.column_stack([logs, at_turn]),
            np.column_stack([longer.astype(np.float64), np.minimum(num_turn, num_known)]),
        )
        return num_known, by_siblings
