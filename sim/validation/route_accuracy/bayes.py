"""The Bayes-optimal predictor of a trajectory's remaining length on a synthetic workload.

At a tool return, the predictor knows the trajectory's turns so far and the prompt's other samples in full.
The generator (`libra.workloads.synthetic`) derives the turn count N and the output tokens T from two latent
variables, which samples of a prompt partly share. The posterior is computed in two stages.

1. Draw candidate values of (N, T), called particles, given the other samples. Gibbs sampling
   (`_shared_latents`) alternates between the shared latents and each sample's own.
2. Weight each particle by the likelihood of the turn lengths and tool outcomes so far (`Posterior.after`).

One density is estimated from `_NUM_SUMS` draws (`Sums`). Rounding (at most one token per turn) and truncation
at the context limit (counted by `Asked.num_cut`) are ignored.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from scipy.special import ndtr, ndtri

from libra.core.ids import ToolStatus
from libra.core.streams import stream
from libra.workloads.preset import Distribution, Preset
from libra.workloads.synthetic import PresetWorkload, preset_of
from libra.workloads.table import Floats, Ints
from sim.validation.route_accuracy.cases import Asked, bucket_of

FAR: Final = 8.0
"""The number of standard deviations treated as infinity. One draw in 10^15 lies beyond it."""
_NUM_PARTICLES: Final = 4096
_NUM_BURN_IN_SWEEPS: Final = 30
"""The number of Gibbs burn-in sweeps. The chain mixes within a few."""
_NUM_SHARED: Final = 128
"""The number of Gibbs samples kept after burn-in, one per sweep."""
_NUM_SUMS: Final = 20_000
_STEP: Final = 0.04
"""The grid spacing of the densities in `Sums`, in log space. It is far below the smallest nonzero sigma of a
turn's length weight in the presets, 0.22."""
_SMALLEST_SPREAD: Final = 0.02


@dataclass(frozen=True)
class Generator:
    """The parameters of the synthetic workload generator that the Bayes-optimal predictor needs.

    `mean_log_remaining` and `var_log_remaining` are the mean and variance of log(remaining tokens) over all tool
    results in a block of trajectories generated together. Tool failure odds depend on both.
    """

    preset: Preset
    mean_log_remaining: float
    var_log_remaining: float


class Sums:
    """Precomputed densities of the log of the total length weight of a trajectory's last n turns.

    The synthetic workload generator splits a trajectory's output tokens among its turns in proportion to
    random log-normal weights. All n share one grid.

    Attributes:
        density: A [max_turns + 1, grid] array, indexed by n.
        start: The first grid point, in log space.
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
        """Return the tabulated densities, padded and convolved with a Gaussian whose sigma is `spread`."""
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
        """Return the grid points of padding needed on each side for Gaussian smoothing with sigma `spread`."""
        return math.ceil(5 * max(spread, _SMALLEST_SPREAD) / _STEP)


def _z_score(distribution: Distribution, value: Floats) -> Floats:
    """Map values of `distribution` to standard normal z-scores, with -`FAR` and `FAR` at its two ends."""
    points = np.array(distribution.points)
    z = np.interp(np.log(np.maximum(value, 1e-9)), points[:, 1], points[:, 0])
    return np.where(value <= distribution.minimum, -FAR, np.where(value >= distribution.maximum, FAR, z))


def _interval(distribution: Distribution, value: Ints) -> tuple[Floats, Floats]:
    """Return the range of z-scores that round to each integer in `value` (at least 1)."""
    exact = value.astype(np.float64)
    low = np.where(value <= 1, -FAR, _z_score(distribution, exact - 0.5))
    return low, _z_score(distribution, exact + 0.5)


def particles(
    generator: Generator, others: Sequence[tuple[Ints, Ints]], rng: np.random.Generator
) -> tuple[Ints, Ints]:
    """Draw posterior samples (particles) of each trajectory's turn count and total output tokens.

    Args:
        others: For each trajectory, the turn counts and output tokens of the rest of its prompt's group. All
            groups have the same size.

    Returns:
        Two arrays of shape [trajectories, particles].
    """
    preset, rho = generator.preset, generator.preset.group_correlation
    c = preset.turns_output_correlation
    num = len(others)
    z, w = _shared_latents(generator, others, rng)
    repeat = _NUM_PARTICLES // _NUM_SHARED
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
    """Gibbs-sample the two latent variables, for turn count and length, that a prompt's samples share.

    Each result has the shape [trajectories, _NUM_SHARED].
    """
    # The other samples' turn counts N and output tokens T are sufficient statistics for the shared latents,
    # because tool outcomes and turn lengths depend only on N, T and independent draws. Given the shared
    # latents, a sample's own latents are normal, truncated to the interval that rounds to its N and T.
    preset, rho = generator.preset, generator.preset.group_correlation
    c = preset.turns_output_correlation
    independent = math.sqrt(1 - c * c)
    n_low, n_high = _interval(preset.turns, np.array([turns for turns, _ in others]))
    t_low, t_high = _interval(preset.trajectory_output_tokens, np.array([tokens for _, tokens in others]))
    z = (np.maximum(n_low, -3) + np.minimum(n_high, 3)) / 2
    w = (np.maximum(t_low, -3) + np.minimum(t_high, 3)) / 2
    shape = (len(others), 1)
    u_z, u_w = np.zeros(shape), np.zeros(shape)
    kept_z, kept_w = [], []
    spread = math.sqrt(1 - rho) * independent
    ratio = rho / (1 - rho)
    precision = 1 + z.shape[1] * ratio
    for sweep in range(_NUM_BURN_IN_SWEEPS + _NUM_SHARED):
        if rho > 0:
            r = math.sqrt(rho)
            z = between(rng, r * u_z + c * (w - r * u_w), spread, n_low, n_high)
            w = between(rng, r * u_w + c * (z - r * u_z), spread, t_low, t_high)
        draw_z = rng.standard_normal(shape)
        draw_w = c * draw_z + independent * rng.standard_normal(shape)
        scale = math.sqrt(rho) / (1 - rho) / precision
        u_z = scale * z.sum(axis=1, keepdims=True) + draw_z / math.sqrt(precision)
        u_w = scale * w.sum(axis=1, keepdims=True) + draw_w / math.sqrt(precision)
        if sweep >= _NUM_BURN_IN_SWEEPS:
            kept_z.append(u_z)
            kept_w.append(u_w)
    return np.concatenate(kept_z, axis=1), np.concatenate(kept_w, axis=1)


class Posterior:
    """The posterior of one trajectory's remaining length, as weighted Monte Carlo samples (particles)."""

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
        """Update the posterior with the trajectory's k-th tool return.

        Args:
            tokens: The output tokens of the turn that called `tool`.
            so_far: The output tokens of all turns so far.

        Returns:
            Monte Carlo samples of the remaining tokens, and their weights, which sum to 1.
        """
        # The generator splits the T output tokens among the N turns by log-normal weights, whose medians and
        # sigmas depend on the tool. Let o_j be the tokens of the k turns so far, r = T - sum o_j the
        # remainder, and l the log weight per token. The density of these turns given (N, T) is
        #
        #     (T / r) E[h_(N-k)(l + log r)],
        #
        # where h_n is the density of the log of the summed weights of the n remaining turns (`Sums`). Here l
        # is normal, with precision sum 1 / sigma_j^2 and the precision-weighted mean of
        # log median_j - log o_j. The Jacobian from weights to tokens is (S / T)^k, with S the sum of all
        # weights, and cancels against the log-normal densities. Each tool outcome so far contributes its
        # likelihood given the remaining tokens, from the generator's log odds.
        spec = self._tools[tool]
        precision = 1 / spec.output_sigma**2
        self._precision += precision
        self._weighted += precision * (math.log(spec.output_median_weight) - math.log(tokens))
        spread = 1 / math.sqrt(self._precision)
        remaining = (self._output - so_far).astype(np.float64)
        possible = (self._turns > k) & (remaining > 0)
        log_remaining = np.log(np.where(possible, remaining, 1.0))
        self._log_outcomes += self._outcome(spec.failure + spec.timeout, status, log_remaining)
        folded = self._sums.smoothed(spread)
        at = (self._weighted / self._precision + log_remaining - self._sums.start) / _STEP + self._sums.pad(
            spread
        )
        index = np.clip(np.rint(at), 0, folded.shape[1] - 1).astype(np.int64)
        inside = (at > -0.5) & (at < folded.shape[1] - 0.5)
        left = np.clip(self._turns - k, 0, len(folded) - 1)
        prefix = np.where(inside, folded[left, index], 0.0) * self._output / np.maximum(remaining, 1.0)
        largest = self._log_outcomes.max(where=possible, initial=-np.inf)
        outcomes = np.exp(np.minimum(self._log_outcomes - largest, 0.0))
        weight = np.where(possible, prefix * outcomes, 0.0)
        total = float(weight.sum())
        if total > 0:
            return remaining, weight / total
        if possible.any():  # All weights are zero, so weight the feasible particles equally.
            return remaining, possible / possible.sum()
        return np.ones(2), np.full(2, 0.5)

    def _outcome(self, bad: float, status: ToolStatus, log_remaining: Floats) -> Floats | float:
        """Return the log likelihood of a tool call's status. `bad` is the tool's failure plus timeout rate.

        The formula follows `libra.workloads.synthetic._statuses`.
        """
        generator = self._generator
        if not generator.preset.failure_lengthens or not generator.var_log_remaining or bad in (0.0, 1.0):
            return 0.0
        slope = math.log1p(generator.preset.failure_lengthens) / generator.var_log_remaining
        intercept = math.log(bad / (1 - bad)) * math.sqrt(
            1 + 0.346 * slope * slope * generator.var_log_remaining
        )
        logit = intercept + slope * (log_remaining - generator.mean_log_remaining)
        return -np.logaddexp(0.0, -logit) if status != ToolStatus.SUCCESS else -np.logaddexp(0.0, logit)


def between(rng: np.random.Generator, mean: Floats, sigma: float, low: Floats, high: Floats) -> Floats:
    """Sample elementwise from N(mean, sigma^2) truncated to [low, high]. The arrays have equal shapes.

    An interval more than `FAR` standard deviations away yields its bound nearer to the mean.
    """
    below, above = ndtr((low - mean) / sigma), ndtr((high - mean) / sigma)
    z = np.clip(ndtri(below + (above - below) * rng.random(mean.shape)), -FAR, FAR)
    return np.clip(mean + sigma * z, low, high)


@dataclass(frozen=True)
class BayesAnswers:
    """The Bayes-optimal prediction of the remaining-length bucket at each tool return.

    Attributes:
        guess: The most probable bucket.
        certainty: That bucket's probability. On average, it should match the accuracy.
        split: Whether two halves of the Monte Carlo samples pick different buckets. More samples would mainly
            change those guesses, so this estimates the sampling error.
    """

    guess: Ints
    certainty: Floats
    split: Ints


def optimal(
    asked: Asked,
    workload: PresetWorkload,
    edges: tuple[float, ...],
    *,
    seed: int,
    on_prompt: Callable[[], object] = lambda: None,
) -> BayesAnswers:
    """Predict the remaining-length bucket at each tool return from the Bayesian posterior.

    Args:
        asked: The trajectories of `workload`, with equally many samples per prompt.
        workload: Must have one epoch, a group correlation below 1, and no custom drift, scale, tail or cap.
        seed: The Monte Carlo seed.
    """
    preset = preset_of(workload)
    sums = Sums(preset, int(preset.turns.maximum), stream(seed, "route_accuracy.sums"))
    generators = _generators(asked, preset)
    size = len(edges) + 1
    guess: list[int] = []
    certainty: list[float] = []
    split: list[int] = []
    for prompt, members in asked.by_prompt().items():
        num_turns = np.array([len(asked.trajectories[i].returns) + 1 for i in members])
        tokens = np.array([asked.trajectories[i].output_tokens for i in members])
        others = [(np.delete(num_turns, i), np.delete(tokens, i)) for i in range(len(members))]
        generator = generators[asked.chunk[members[0]]]
        turns, output = particles(generator, others, stream(seed, "route_accuracy.particles", prompt))
        for at, member in enumerate(members):
            posterior = Posterior(generator, sums, turns[at], output[at])
            before = 0
            for k, returned in enumerate(asked.trajectories[member].returns, start=1):
                so_far = returned.output_tokens
                remaining, weight = posterior.after(
                    returned.tool, returned.status, so_far - before, so_far, k
                )
                before = so_far
                bucket = bucket_of(remaining, edges)
                first, second = (np.bincount(bucket[i::2], weight[i::2], size) for i in (0, 1))
                both = first + second
                guess.append(int(both.argmax()))
                certainty.append(float(both.max()))
                split.append(int(first.argmax() != second.argmax()))
        on_prompt()
    return BayesAnswers(np.array(guess), np.array(certainty), np.array(split))


def _generators(asked: Asked, preset: Preset) -> list[Generator]:
    """Return the synthetic workload's parameters for each block of trajectories generated together.

    The parameters differ because tool failure odds depend on the remaining lengths within a block.
    """
    logs: list[list[float]] = [[] for _ in range(max(asked.chunk) + 1)]
    for chunk, each in zip(asked.chunk, asked.trajectories, strict=True):
        logs[chunk].extend(math.log(each.output_tokens - returned.output_tokens) for returned in each.returns)
    return [
        Generator(
            preset,
            float(np.mean(of_chunk)) if of_chunk else 0.0,
            float(np.var(of_chunk)) if of_chunk else 0.0,
        )
        for of_chunk in logs
    ]
