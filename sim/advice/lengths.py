"""Builds a job's trajectory lengths from mean values, a training log, a preset or a trace."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from pathlib import Path
from statistics import NormalDist
from typing import Any, Final

import numpy as np

from libra.core.errors import UserError, option
from libra.core.streams import stream
from libra.frameworks.job import Job, Turns
from libra.frameworks.options import RESPONSE_TOKENS
from libra.planner.history import TrajectorySizes, expected_longest
from libra.system.tables.writing import csv_bytes
from libra.workloads.formats.detect import read_trace
from libra.workloads.formats.trace import ReadOptions
from libra.workloads.preset import preset_names
from libra.workloads.table import Ints
from sim.advice.readers.logs import Log

LENGTHS_FILE: Final = "lengths.csv"
_NUM_SAMPLED: Final = 4096
_SIGMA: Final = 0.8
_TRUNCATED_FRACTION: Final = 1 / 200
_PROMPT_TOKENS: Final = 200
"""The default prompt length. Like `_SIGMA` and `_TRUNCATED_FRACTION`, it was also assumed when validating the cost
profiles on published runs.
"""
_DEFAULT_TURNS: Final = 2
"""The assumed number of turns per trajectory in a job with tools."""
_RESULT_TOKENS: Final = 128
"""The assumed length of a tool result. If the job limits that length, half the limit is assumed instead."""
_MAX_TURNS: Final = 200


@dataclass(frozen=True, slots=True)
class Lengths:
    """A job's trajectory lengths, as the `workload` section of an experiment config.

    `table` is the content of `LENGTHS_FILE`, if the workload refers to it.
    """

    workload: dict[str, Any]
    table: bytes = b""
    notes: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Means:
    """The mean response tokens, prompt tokens and turns per trajectory, with a log to supply missing ones."""

    response: float | None
    prompt: float | None
    turns: float | None
    log: Log | None


def from_means(
    means: Means, n_samples: int, limits: tuple[int, int], folder: Path, job: Job | None = None
) -> Lengths:
    """Sample trajectory lengths with the given or logged means, and write them as a CSV in `folder`.

    `limits` holds the token limits of a response and of the whole context.

    Raises:
        UserError: If the means do not fit within the limits.
    """
    (limit, context), log = limits, means.log
    mean = means.response or (log.response_tokens if log else None) or 1.0
    prompt = means.prompt or (log.prompt_tokens if log else None)
    prompt_tokens = round(prompt) if prompt else min(_PROMPT_TOKENS, context // 4)
    notes = [] if prompt else [f"prompts have {prompt_tokens} tokens (--mean-prompt-tokens)"]
    if prompt_tokens >= context:
        raise UserError(
            f"prompts of {prompt_tokens:,} tokens fill the job's context of {context:,}; give fewer"
        )
    if mean > limit:
        fix = f"it comes from {log.path}, so give" if log and not means.response else "give a lower one with"
        raise UserError(
            f"a mean of {mean:,.0f} tokens exceeds the job's limit of {limit:,}",
            fix=(f"{fix} ", RESPONSE_TOKENS),
        )
    if not prompt:  # Shrink the assumed prompt so that the mean response fits in the context.
        prompt_tokens = max(1, min(prompt_tokens, context - math.ceil(mean)))
    cap, num_groups = min(limit, context - prompt_tokens), max(1, _NUM_SAMPLED // n_samples)
    turns, result_tokens = _turns(means, job.turns if job else Turns(), min(mean, cap), cap, notes)
    if means.response is None:  # A logged response length includes tool results.
        mean -= (turns - 1) * result_tokens
    cap -= (math.ceil(turns) - 1) * result_tokens
    # Keep the log's spread even if the user gives another mean.
    logged_mean = mean if means.response is None else log and log.response_tokens
    batch_size = (job.generated or job.batch_size) if job and logged_mean else 0
    sigma, share = _spread(log, min(logged_mean or mean, cap), cap, batch_size)
    outputs = _sample_lengths(num_groups, n_samples, min(mean, cap), cap, share, sigma)
    notes.append(
        f"response lengths are log-normal (sigma {sigma:.2g}), and {np.mean(outputs == cap):.1%} reach the limit"
    )
    # In a synchronous job, calibration accounts for the logged tool time outside the simulation.
    overlaps = job is None or job.deployment.mode.staleness > 0
    wait_s = (log.tool_s or 0.0) / (turns - 1) if log and turns > 1 and overlaps else 0.0
    rows = _rows(outputs.tolist(), n_samples, prompt_tokens, turns, result_tokens, wait_s)
    header = ("trajectory_id", "turn", "prompt_tokens", "output_tokens", "tool_latency_s", "prompt_id")
    table = csv_bytes(header, rows)
    (folder / LENGTHS_FILE).write_bytes(table)
    return Lengths({"kind": "turns", "path": str(folder / LENGTHS_FILE)}, table, notes)


def _turns(means: Means, allowed: Turns, mean: float, cap: int, notes: list[str]) -> tuple[float, int]:
    """Return the mean turn count and the tool result length, appending any assumptions to `notes`."""
    turns = means.turns or (means.log.turns if means.log else None)
    if turns is None and allowed.most != 1:
        turns = min(_DEFAULT_TURNS, allowed.most or _DEFAULT_TURNS)
        notes.append(f"a trajectory takes {turns:g} turns (--mean-turns)")
    if turns is None or turns <= 1:
        return 1.0, 0
    if turns > min(mean, _MAX_TURNS):
        raise UserError(
            f"{turns:g} turns are too many for responses of {mean:,.0f} tokens; give fewer or a trace"
        )
    room = (cap - mean) / 2 if means.response else mean / 2
    result_tokens = int(min((allowed.result_tokens or 2 * _RESULT_TOKENS) / 2, room / math.ceil(turns - 1)))
    timed = "the logged time" if means.log and means.log.tool_s is not None else "no time"
    notes.append(f"a tool returns {result_tokens} tokens and takes {timed} (--workload)")
    return turns, result_tokens


def _rows(
    outputs: list[int], n_samples: int, prompt_tokens: int, turns: float, result_tokens: int, wait_s: float
) -> Iterator[tuple[float, ...]]:
    """Yield the lengths CSV's rows, one per turn, splitting each trajectory's output equally among its turns."""
    for i, tokens in enumerate(outputs):
        count, context = min(tokens, int((i + 1) * turns) - int(i * turns)), prompt_tokens
        for turn in range(count):
            own = tokens // count + (turn < tokens % count)
            yield i, turn, context, own, round(wait_s * (turn + 1 < count), 6), i // n_samples
            context += own + result_tokens


def _spread(log: Log | None, mean: float, cap: int, batch_size: int) -> tuple[float, float]:
    """Return the log-normal sigma of response lengths, and the fraction of responses that hit `cap`.

    Sigma is fitted to the longest logged response in a batch of `batch_size`. A `batch_size` of 0 selects the
    default sigma.
    """
    share = _TRUNCATED_FRACTION if log is None or log.truncated_share is None else log.truncated_share
    if not (log and log.longest_tokens and batch_size > 1):
        return _SIGMA, share
    if log.longest_tokens >= cap:
        return _SIGMA, max(share, 1 / batch_size)
    # A batch's longest response is z standard deviations above the mean in log space, so
    # longest / mean = exp(sigma z - sigma^2 / 2).
    z = NormalDist().inv_cdf(0.5 ** (1 / batch_size))
    spread = z * z - 2 * math.log(max(1.0, log.longest_tokens / mean))
    return min(2 * _SIGMA, z - math.sqrt(max(0.0, spread))), 0.0


def _sample_lengths(
    num_groups: int, n_samples: int, mean: float, cap: int, runaway_share: float, sigma: float
) -> Ints:
    """Return log-normal response lengths at evenly spaced quantiles, correlated 0.5 within each group.

    `runaway_share` is the fraction of responses forced to `cap`.
    """
    rng, count = stream(0, "advice.lengths"), num_groups * n_samples
    ranks = np.argsort(np.argsort(np.repeat(rng.normal(size=num_groups), n_samples) + rng.normal(size=count)))
    raw = np.exp(sigma * np.vectorize(NormalDist().inv_cdf)((ranks + 0.5) / count))
    raw[ranks >= count * (1 - min(runaway_share, mean / cap / 2))] = np.inf
    low, high = 1e-3, 1e3 * cap
    for _ in range(50):
        scale = math.sqrt(low * high)
        low, high = (scale, high) if np.minimum(raw * scale, cap).mean() < mean else (low, scale)
    return np.clip(np.rint(raw * high), 1, cap).astype(np.int64)


def from_workload(name: str, limits: tuple[int, int]) -> Lengths:
    """Return the lengths of a preset, trace or recorded run, truncated at `limits`.

    Raises:
        UserError: If `name` is neither a preset nor a valid trace or run.
    """
    cuts = {"max_new_tokens": limits[0], "max_context_tokens": limits[1]}
    if name in preset_names() and not Path(name).is_file():
        return Lengths({"kind": "preset", "preset": name, **cuts})
    path = Path(name).resolve()
    if not path.exists():
        raise UserError(
            f"is neither a file nor a preset; presets: {', '.join(preset_names())}",
            place=option("workload", name),
        )
    is_run = (path / "manifest.json").exists() or (path / "attempts").is_dir()
    kind = "run" if is_run else read_trace(path, None, ReadOptions()).kind
    return Lengths({"kind": kind, "path": str(path), **cuts})


def expected_batches(sizes: TrajectorySizes, count: int) -> TrajectorySizes:
    """Select `count` trajectories at evenly spaced quantiles of output length.

    To preserve the long tail, the longest is chosen to match the expected maximum of `count` random draws.
    """
    rising = np.argsort(sizes.output_tokens, kind="stable")
    rows = rising[((np.arange(count) + 0.5) * len(sizes) / count).astype(np.int64)]
    if count > 1:
        longest = expected_longest(sizes.output_tokens.astype(np.float64), count)
        rows[-1] = np.argmin(np.abs(sizes.output_tokens - longest))
    rows.sort()
    return TrajectorySizes(*(getattr(sizes, each.name)[rows] for each in fields(sizes)))
