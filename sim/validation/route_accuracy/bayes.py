"""The best that any predictor can do on a synthetic workload: the posterior under the generator's own formulas.

Of a trajectory at a tool return are known its own prefix and the complete trajectories of the other samples of its
prompt.
The generator (`libra.workloads.synthetic`) makes of two latents, of turns and of output, the number of turns N and
the output tokens T; samples of a prompt share a part of the latents. The posterior is found in two stages.

1. *The others.* Their N and T say all that they know of the shared latents (outcomes and splits depend on N, T and
   draws of their own). Given the shared latents theirs are normal, cut to the interval that rounds to the N and T
   seen; so Gibbs sampling alternates between them (`_shared_latents`). Each draw of the shared latents gives
   draws of the trajectory's own (N, T): the particles.
2. *The own prefix* weighs the particles. The generator splits T by log-normal weights whose medians and sigmas depend
   on the tool. With o_j tokens in the k turns so far, r = T - sum o_j left, and l the logarithm of weight per token,
   the density of the prefix given (N, T) is (T / r) E[h_(N-k)(l + log r)], where h_n is the density of the log of the
   sum of the weights of the n turns that follow and l is normal with the precision sum 1 / sigma_j^2 and the mean
   weighted by it of log median_j - log o_j. (Change of variables from weights to tokens: the Jacobian is
   (S / T)^k with S the sum of all weights, and cancels against the log-normal densities.) Each outcome so far adds
   the likelihood of failing or not at its remaining tokens, by the generator's log odds.

Approximations: h_n from `_NUM_SUMS` draws; that T is the sum of rounded parts (a token a turn at most); that nothing
was cut at the context cap (`Asked.num_cut` counts those that were).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from scipy.special import ndtr, ndtri

from libra.core.ids import ToolStatus
from libra.workloads.preset import Distribution, Preset
from libra.workloads.table import Floats, Ints

FAR: Final = 8.0
"""Standard deviations that stand for infinity: 1 draw in 10^15 lies beyond."""
NUM_PARTICLES: Final = 4096
_NUM_SWEEPS_FIRST: Final = 30
"""Gibbs sweeps before the first draw is kept; the shared latents forget their start within a few."""
_NUM_SHARED: Final = 128
"""Draws of the shared latents that are kept, one a sweep."""
_NUM_SUMS: Final = 20_000
_STEP: Final = 0.04
"""Grid of h_n in the logarithm; far below the least sigma of a weight, 0.22."""
_SMALLEST_SPREAD: Final = 0.02


@dataclass(frozen=True)
class Generator:
    """What the posterior knows of a preset workload.

    mean_log_rest, var_log_rest: over the turns of the chunk, which the generator's outcomes refer to.
    """

    preset: Preset
    group_correlation: float
    failure_lengthens: float
    mean_log_rest: float
    var_log_rest: float


class Sums:
    """Density h_n of the log of the sum of the weights of the last n turns, on one grid for all n.

    density: [max_turns + 1, grid]; row n. start: log of the first grid point.
    """

    def __init__(self, preset: Preset, max_turns: int, rng: np.random.Generator) -> None:
        median = np.array([tool.output_median_weight for tool in preset.tools])
        sigma = np.array([tool.output_sigma for tool in preset.tools])
        mix = np.cumsum([tool.mix for tool in preset.tools[:-1]])
        last = len(preset.tools) - 1
        total = median[last] * np.exp(sigma[last] * rng.standard_normal(_NUM_SUMS))
        logs = [np.log(total)]
        for _ in range(max_turns - 1):
            tool = np.minimum(np.searchsorted(mix, rng.random(_NUM_SUMS), side="right"), last - 1)
            total = total + median[tool] * np.exp(sigma[tool] * rng.standard_normal(_NUM_SUMS))
            logs.append(np.log(total))
        self.start = float(min(part.min() for part in logs)) - 1.0
        size = int((max(float(part.max()) for part in logs) + 1.0 - self.start) / _STEP) + 1
        self.density: Floats = np.zeros((max_turns + 1, size))
        for n, part in enumerate(logs, start=1):
            index = ((part - self.start) / _STEP + 0.5).astype(np.int64)
            self.density[n] = np.bincount(index, minlength=size) / (_NUM_SUMS * _STEP)

    def smoothed(self, spread: float) -> Floats:
        """`density` folded with a normal density of standard deviation `spread`, on a grid widened by `pad`."""
        half = self.pad(spread)
        offsets = _STEP * np.arange(-half, half + 1)
        kernel = np.exp(-0.5 * (offsets / max(spread, _SMALLEST_SPREAD)) ** 2)
        kernel /= kernel.sum()
        size = self.density.shape[1] + 2 * half
        length = 1 << (size - 1).bit_length()
        folded = np.fft.irfft(
            np.fft.rfft(self.density, length, axis=1) * np.fft.rfft(kernel, length), length, axis=1
        )
        return np.maximum(folded[:, :size], 0.0)

    def pad(self, spread: float) -> int:
        """Grid points that smoothing adds on either side."""
        return math.ceil(5 * max(spread, _SMALLEST_SPREAD) / _STEP)


def _rank(distribution: Distribution, value: Floats) -> Floats:
    """Standard normal value of the rank of `value`; what is clipped lies far out."""
    points = np.array(distribution.points)
    z = np.interp(np.log(np.maximum(value, 1e-9)), points[:, 1], points[:, 0])
    return np.where(value <= distribution.minimum, -FAR, np.where(value >= distribution.maximum, FAR, z))


def _interval(distribution: Distribution, value: Ints) -> tuple[Floats, Floats]:
    """Ranks that round to `value` (at least 1)."""
    exact = value.astype(np.float64)
    low = np.where(value <= 1, -FAR, _rank(distribution, exact - 0.5))
    return low, _rank(distribution, exact + 0.5)


def particles(
    generator: Generator, others: Sequence[tuple[Ints, Ints]], rng: np.random.Generator
) -> tuple[Ints, Ints]:
    """Draws of the own (N, T) of trajectories given those of the other samples: two arrays [trajectories, particles].

    others: for each trajectory the N and the T of the other samples, all of one length.
    """
    preset, rho = generator.preset, generator.group_correlation
    c = preset.turns_output_correlation
    num = len(others)
    z, w = _shared_latents(generator, others, rng)
    repeat = NUM_PARTICLES // _NUM_SHARED
    own_z = math.sqrt(1 - rho) * rng.standard_normal((num, _NUM_SHARED, repeat))
    own_e = math.sqrt(1 - rho) * rng.standard_normal((num, _NUM_SHARED, repeat))
    own_w = c * own_z + math.sqrt(1 - c * c) * own_e
    turns = preset.turns.at((math.sqrt(rho) * z)[:, :, np.newaxis] + own_z)
    output = preset.trajectory_output_tokens.at((math.sqrt(rho) * w)[:, :, np.newaxis] + own_w)
    return (
        np.maximum(np.rint(turns), 1).astype(np.int64).reshape(num, -1),
        np.maximum(np.rint(output), 1).astype(np.int64).reshape(num, -1),
    )


def _shared_latents(
    generator: Generator, others: Sequence[tuple[Ints, Ints]], rng: np.random.Generator
) -> tuple[Floats, Floats]:
    """Draws [trajectories, _NUM_SHARED] of the latents of turns and of output that a prompt shares."""
    preset, rho = generator.preset, generator.group_correlation
    c = preset.turns_output_correlation
    independent = math.sqrt(1 - c * c)
    n_low, n_high = _interval(preset.turns, np.array([turns for turns, _ in others]))
    t_low, t_high = _interval(preset.trajectory_output_tokens, np.array([tokens for _, tokens in others]))
    z, w = (
        (np.maximum(n_low, -3) + np.minimum(n_high, 3)) / 2,
        (np.maximum(t_low, -3) + np.minimum(t_high, 3)) / 2,
    )
    shape = (len(others), 1)
    u_z, u_w = np.zeros(shape), np.zeros(shape)
    kept_z, kept_w = [], []
    spread = math.sqrt(1 - rho) * independent
    ratio = rho / (1 - rho)
    precision = 1 + z.shape[1] * ratio
    for sweep in range(_NUM_SWEEPS_FIRST + _NUM_SHARED):
        if rho > 0:
            r = math.sqrt(rho)
            z = between(rng, r * u_z + c * (w - r * u_w), spread, n_low, n_high)
            w = between(rng, r * u_w + c * (z - r * u_z), spread, t_low, t_high)
        draw_z = rng.standard_normal(shape)
        draw_w = c * draw_z + independent * rng.standard_normal(shape)
        scale = math.sqrt(rho) / (1 - rho) / precision
        u_z = scale * z.sum(axis=1, keepdims=True) + draw_z / math.sqrt(precision)
        u_w = scale * w.sum(axis=1, keepdims=True) + draw_w / math.sqrt(precision)
        if sweep >= _NUM_SWEEPS_FIRST:
            kept_z.append(u_z)
            kept_w.append(u_w)
    return np.concatenate(kept_z, axis=1), np.concatenate(kept_w, axis=1)


class Posterior:
    """Weighs the particles of one trajectory by its prefix, return by return."""

    def __init__(self, generator: Generator, sums: Sums, turns: Ints, output: Ints) -> None:
        self._generator = generator
        self._sums = sums
        self._turns = turns
        self._output = output
        self._log_outcomes: Floats = np.zeros(len(turns))
        self._precision = 0.0
        self._weighted = 0.0
        self._tools = {tool.name: tool for tool in generator.preset.tools}

    def after(self, tool: str, status: ToolStatus, tokens: int, so_far: int, k: int) -> tuple[Floats, Floats]:
        """Remaining tokens of the particles and their weights (sum 1) after the k-th return.

        tokens: of the turn that called `tool`; so_far: of all turns.
        """
        spec = self._tools[tool]
        precision = 1 / spec.output_sigma**2
        self._precision += precision
        self._weighted += precision * (math.log(spec.output_median_weight) - math.log(tokens))
        spread = 1 / math.sqrt(self._precision)
        rest = (self._output - so_far).astype(np.float64)
        possible = (self._turns > k) & (rest > 0)
        log_rest = np.log(np.where(possible, rest, 1.0))
        self._log_outcomes += self._outcome(spec.failure + spec.timeout, status, log_rest)
        folded = self._sums.smoothed(spread)
        at = (self._weighted / self._precision + log_rest - self._sums.start) / _STEP + self._sums.pad(spread)
        index = np.clip(np.rint(at), 0, folded.shape[1] - 1).astype(np.int64)
        inside = (at > -0.5) & (at < folded.shape[1] - 0.5)
        left = np.clip(self._turns - k, 0, len(folded) - 1)
        prefix = np.where(inside, folded[left, index], 0.0) * self._output / np.maximum(rest, 1.0)
        largest = self._log_outcomes.max(where=possible, initial=-np.inf)
        outcomes = np.exp(np.minimum(self._log_outcomes - largest, 0.0))
        weight = np.where(possible, prefix * outcomes, 0.0)
        total = float(weight.sum())
        if total > 0:
            return rest, weight / total
        if possible.any():  # no particle is near: those that are possible at all
            return rest, possible / possible.sum()
        return np.ones(2), np.full(2, 0.5)

    def _outcome(self, bad: float, status: ToolStatus, log_rest: Floats) -> Floats | float:
        """Log likelihood of the outcome; `synthetic_turns._statuses` has the formula."""
        generator = self._generator
        if not generator.failure_lengthens or not generator.var_log_rest or bad in (0.0, 1.0):
            return 0.0
        slope = math.log1p(generator.failure_lengthens) / generator.var_log_rest
        intercept = math.log(bad / (1 - bad)) * math.sqrt(1 + 0.346 * slope * slope * generator.var_log_rest)
        logit = intercept + slope * (log_rest - generator.mean_log_rest)
        return -np.logaddexp(0.0, -logit) if status != ToolStatus.SUCCESS else -np.logaddexp(0.0, logit)


def between(rng: np.random.Generator, mean: Floats, sigma: float, low: Floats, high: Floats) -> Floats:
    """Draw from N(mean, sigma^2) truncated to [low, high], once for each entry of these equally shaped arrays.

    An interval that lies more than `FAR` standard deviations out gives its limit nearer to the mean.
    """
    below, above = ndtr((low - mean) / sigma), ndtr((high - mean) / sigma)
    z = np.clip(ndtri(below + (above - below) * rng.random(mean.shape)), -FAR, FAR)
    return np.clip(mean + sigma * z, low, high)
