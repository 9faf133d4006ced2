# scipy has no type stubs, so the type checker cannot see its return types.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownArgumentType=false
"""Pure functions that fit cost coefficients, with their errors, to the tables of a recorded run.

For each TP size, an engine step takes `A + b * B + p * P` seconds, where B is the number of decoding turns
and P the prompt tokens prefilled in the step. Records contain turns (generation requests), not steps. A turn
of n tokens spans n steps, since its first token comes from the step that completes its prefill. Its time from
admission to last token, excluding weight loads, is therefore:

    n A + b (turns decoding on the replica, summed over those steps)
        + p (tokens prefilled on the replica meanwhile, including its own)

Each request that is resubmitted to the replica meanwhile, to continue an interrupted turn, adds r seconds.
Concurrent turns share their steps, so the fit counts each time interval once.

A train step has a fixed and a per-token time. Weight publication and loading times are averaged, the latter
per TP size.

Limits of the fit:

- Turns are fitted as a whole. In a real run, a short answer's first and last tokens arrive together, so time
  to first token cannot be separated from time per token.
- The step time includes all waiting: HTTP, the tokenizer, the driver's and engine's event loops, and other
  load on the machine. It therefore describes that machine rather than a GPU type, and predicts only runs
  with the same software and a similar load.
- Context length and the minimum time of a prefill step have no coefficients, so A, b and p absorb their mean
  effect.
- If all turns ran at the same concurrency, A and b cannot be separated. Such terms keep the ratios that the
  cost models predict.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt
from scipy import optimize

from libra.core.averages import mean
from libra.core.errors import UserError
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.training.step_time import TrainCost

Floats: TypeAlias = npt.NDArray[np.float64]
Columns: TypeAlias = Mapping[str, Any]
"""A table, as equal-length arrays by column name. Times are in seconds."""
_Part: TypeAlias = tuple[Floats, Floats, Floats, npt.NDArray[np.bool_]]

MIN_TURNS: Final = 8
"""The minimum number of turns per TP size. Fewer cannot reliably determine three coefficients."""

_SAME_SIZE: Final = 0.05
"""The minimum range of tokens per train step, relative to the mean, for fitting a per-token cost."""

_MIN_RESUBMISSIONS: Final = 0.01
"""The minimum number of resubmissions per generated token for fitting their cost. Rarer ones take too little
time to separate from the other terms' errors.
"""
_JITTER_STEPS: Final = 16
"""The assumed uncertainty of a turn's timestamps, in engine steps."""
_PASSES: Final = 3
"""The number of Gauss-Newton iterations, each starting from the previous one's step times."""

_NOISE: Final = 0.1
"""The assumed relative error of one measured duration."""
_MIN_PRIOR_FRACTION: Final = 1e-3
"""The minimum fraction of the total time that a term has in the prior, so that the fit can increase it."""
_MIN_DURATION_S: Final = 1e-6
_BLOCK: Final = 96
"""The number of time intervals decorrelated together. Larger matrices make BLAS start threads, which is slow
on a busy host.
"""


@dataclass(frozen=True, slots=True)
class StepFit:
    """The fitted coefficients, in seconds, of the engine step time for one TP size.

    Attributes:
        decode_base_s: The fixed time per step.
        decode_per_seq_s: The time per decoding sequence.
        prefill_per_token_s: The time per prefilled token.
        resubmission_s: The time per request that continues an interrupted turn.
        num_turns: The number of turns in the fit.
        mean_error: The mean absolute residual of a turn's duration, as a fraction of the mean duration.
        mean_sequences: The mean decoding sequences per step.
        mean_prefill_tokens: The mean prefilled tokens per step.
        mean_resubmissions: The mean resubmitted requests per step.
    """

    tp: int
    decode_base_s: float
    decode_per_seq_s: float
    prefill_per_token_s: float
    num_turns: int
    mean_error: float
    mean_sequences: float = 0.0
    mean_prefill_tokens: float = 0.0
    mean_resubmissions: float = 0.0
    resubmission_s: float = 0.0


@dataclass(frozen=True, slots=True)
class TrainFit:
    """A linear fit of train step time: `fixed_s + per_token_s * tokens`.

    `mean_error` is the mean absolute residual over the `num_steps` steps, as a fraction of the mean duration.
    """

    fixed_s: float
    per_token_s: float
    num_steps: int
    mean_error: float

    def step_s(self, num_tokens: int) -> float:
        """Return the predicted time of a train step on `num_tokens` prompt and output tokens."""
        return self.fixed_s + self.per_token_s * num_tokens


@dataclass(frozen=True, slots=True)
class RunCosts:
    """The costs fitted to a recorded run.

    Attributes:
        steps: The engine step fits, by TP size.
        train: The train step fit, or None if the run had no train steps.
        publish_s: The mean weight publication time, or 0 if there were none.
        load_s: The mean weight load time by TP size. A size without loads gets the overall mean, or 0.
    """

    steps: Mapping[int, StepFit]
    train: TrainFit | None
    publish_s: float
    load_s: Mapping[int, float]


def fit_run_costs(
    turns: Columns,
    loads: Columns,
    train_steps: Columns,
    replicas: Mapping[int, ReplicaCost] | None = None,
    trainer: TrainCost | None = None,
) -> RunCosts:
    """Fit the costs of engine steps, train steps and weight syncs to a recorded run.

    Args:
        turns: The columns of `libra.record.schema.TURNS`.
        loads: The `replica_id`, `started_s` and `finished_s` of each weight load.
        train_steps: The columns of `TRAIN_STEPS`.
        replicas: The modeled costs by TP size, used as priors for ratios that the data cannot determine.
        trainer: The trainer's modeled cost, used as a prior for the train step fit.

    Raises:
        UserError: If a TP size has too few turns.
    """
    tp, replica_id = np.asarray(turns["tp"]), np.asarray(turns["replica_id"])
    tp_sizes = [int(tp_size) for tp_size in np.unique(tp)]
    if not tp_sizes:
        raise UserError("the run has no turn to fit costs to; give a run that generated something")
    load_s = _as_floats(loads["finished_s"]) - _as_floats(loads["started_s"])
    loaded = np.asarray(loads["replica_id"]).astype(np.int64)
    load_means = {
        tp_size: mean(load_s[np.isin(loaded, replica_id[tp == tp_size])], mean(load_s, 0.0))
        for tp_size in tp_sizes
    }
    publish_s = _as_floats(train_steps["publish_finished_s"]) - _as_floats(train_steps["publish_started_s"])
    seconds = _as_floats(train_steps["finished_s"]) - _as_floats(train_steps["started_s"])
    seconds += np.nan_to_num(_as_floats(train_steps.get("streamed_s", 0.0)))
    return RunCosts(
        steps={
            tp_size: fit_steps(turns, loads, tp_size, (replicas or {}).get(tp_size)) for tp_size in tp_sizes
        },
        train=fit_train(_as_floats(train_steps["num_tokens"]), seconds, trainer) if len(seconds) else None,
        publish_s=mean(publish_s[np.isfinite(publish_s)], 0.0),
        load_s=load_means,
    )


def fit_steps(turns: Columns, loads: Columns, tp: int, modelled: ReplicaCost | None = None) -> StepFit:
    """Fit the engine step time of the replicas with TP size `tp` to their recorded turns.

    Args:
        modelled: The predicted cost, which sets the ratios between coefficients that the data cannot
            separate. If None, each term is assumed to take an equal part of a step.

    Raises:
        UserError: If there are fewer than `MIN_TURNS` finished turns.
    """
    on_tp_size = np.asarray(turns["tp"]) == tp
    replicas = np.unique(np.asarray(turns["replica_id"])[on_tp_size])
    contexts = (_as_floats(turns["prompt_tokens"]) + _as_floats(turns["output_tokens"]) / 2)[on_tp_size]
    fit = StepFit(tp, 1.0, 0.0, 0.0, 0, 0.0)
    for _ in range(_PASSES):
        parts = [_regression_rows(turns, loads, int(replica_id), fit) for replica_id in replicas]
        if (count := sum(len(part[0]) for part in parts)) < MIN_TURNS:
            raise UserError(
                f"{count} finished turns at tp {tp} are too few to fit costs to ({MIN_TURNS} at least); "
                "give a longer run"
            )
        fit = _fit_turns(tp, [part for part in parts if len(part[0])], modelled, float(contexts.mean()))
    return fit


def _fit_turns(tp: int, parts: list[_Part], modelled: ReplicaCost | None, context_tokens: float) -> StepFit:
    rows = np.concatenate([part[0] for part in parts])
    features, seconds = rows[:, :-1], rows[:, -1]
    jitter_s = _JITTER_STEPS * float(np.median(seconds / features[:, 0]))
    batches = np.maximum(1.0, features[:, 1] / features[:, 0])
    totals = (rows / batches[:, None]).sum(axis=0)  # Dividing by the batch size counts each engine step once.
    mean_step = totals[:-1] / totals[0]
    if modelled is None:
        prior = 1.0 / np.maximum(mean_step, 1e-3)
        prior[-1] *= mean_step[-1] > 0
    else:
        prior = _linearized_coefficients(modelled, float(batches.max()), context_tokens)
    terms, noise_s = prior, _decorrelated_noise(seconds)
    spans = [(own[whole], began[whole], ended[whole]) for own, began, ended, whole in parts if whole.any()]
    if spans:
        whitened = np.concatenate([_decorrelated(*each, jitter_s) for each in spans])
        terms = _near_prior(whitened[:, :-1], whitened[:, -1], prior, noise_s)
    if mean_step[-1]:
        terms = _with_resubmissions(terms, rows / np.sqrt(batches * (features @ terms))[:, None], noise_s)
    # Rescale to the total time, which includes outliers even though they do not affect the ratios.
    terms *= totals[-1] / (totals[:-1] @ terms)
    error = _mean_error(features @ terms, seconds)
    base_s, per_seq_s, prefill_s, resubmission_s = terms.tolist()
    _, batch, tokens, again = mean_step.tolist()
    return StepFit(
        tp, base_s, per_seq_s, prefill_s, len(seconds), error, batch, tokens, again, resubmission_s
    )


def _with_resubmissions(terms: Floats, rows: Floats, noise_s: float) -> Floats:
    """Refit the step time coefficients `terms`, to find the cost of resubmitting an interrupted request.

    The base, decode and prefill coefficients keep their ratios. Rows of resubmitted requests would distort
    those ratios, because they include a wait for engine steps that the row does not count.
    """
    basis = np.column_stack([terms * [1, 1, 1, 0], terms * [0, 0, 0, 1]])
    return basis @ _near_prior(rows[:, :-1] @ basis, rows[:, -1], np.ones(2), noise_s)


def _linearized_coefficients(cost: ReplicaCost, batch: float, context_tokens: float) -> Floats:
    """Approximate a replica's step time as a linear function, between batch size 1 and `batch`.

    Returns:
        The seconds per step, per decoding sequence, per prefilled token and per resubmitted request.
    """

    def token_s(size: int) -> float:
        tokens = round(size * context_tokens * cost.dispersed_kv_factor)
        if cost.draft_steps:
            return cost.draft_steps[min(size, len(cost.draft_steps) - 1)].token_s(tokens)
        return max(cost.decode_s(size, tokens), cost.decode_host_s(size))

    most = max(2, round(batch))
    per_seq_s = (token_s(most) - token_s(1)) / (most - 1)
    prefill_s = cost.prefill_per_token_s + cost.prefill_per_attention_s * context_tokens / 2
    return np.maximum(0.0, [token_s(1) - per_seq_s, per_seq_s, prefill_s, cost.resubmission_s])


def fit_train(num_tokens: Floats, seconds: Floats, modelled: TrainCost | None = None) -> TrainFit:
    """Fit the fixed and per-token time of a train step.

    Args:
        modelled: The predicted cost, used as a prior for the split into fixed and per-token time. If it is
            None and all steps have similar token counts, the whole time counts as fixed.
    """
    features, mean_tokens = np.column_stack([np.ones(len(seconds)), num_tokens]), float(num_tokens.mean())
    if modelled is not None and mean_tokens:
        once_s, twice_s = (modelled.step_s(times * mean_tokens) for times in (1, 2))
        fixed_s, per_token_s = max(0.0, 2 * once_s - twice_s), (twice_s - once_s) / mean_tokens
        terms = overhead_and_factor(per_token_s * num_tokens, seconds, fixed_s) * [1, per_token_s]
        terms *= seconds.sum() / (features @ terms).sum()
    elif np.ptp(num_tokens) < _SAME_SIZE * mean_tokens:
        terms = np.array([seconds.mean(), 0.0])
    else:
        terms = least_squares(features, seconds)
    return TrainFit(float(terms[0]), float(terms[1]), len(seconds), _mean_error(features @ terms, seconds))


def _regression_rows(turns: Columns, loads: Columns, replica_id: int, known: StepFit) -> _Part:
    """Return the data for fitting a replica's step time, with one row per generation request.

    A request gets a row if it finished its turn, or was resubmitted and then aborted again. Other requests
    count only as concurrent load. Time spent loading weights is excluded.

    Args:
        known: The current estimate of the step time.

    Returns:
        The rows (four features and the duration), their start times, their end times, and a mask of the rows
            that are whole turns.
    """
    mine = (np.asarray(turns["replica_id"]) == replica_id) & (_as_floats(turns["first_token_s"]) >= 0)
    if not mine.any():
        return np.zeros((0, 5)), np.zeros(0), np.zeros(0), np.zeros(0, np.bool_)
    loaded = np.asarray(loads["replica_id"]).astype(np.int64) == replica_id
    paused_s = _integral(_as_floats(loads["started_s"])[loaded], _as_floats(loads["finished_s"])[loaded])
    times: Floats = np.array(
        [_as_floats(turns[f"{x}_s"])[mine] for x in ("started", "first_token", "finished")]
    )
    status, num_tokens = np.asarray(turns["status"])[mine], _as_floats(turns["output_tokens"])[mine]
    is_resubmitted = _as_floats(turns.get("attempt", np.zeros(len(mine))))[mine] > 0
    is_resubmitted &= is_resubmitted.sum() > _MIN_RESUBMISSIONS * num_tokens.sum()
    is_chunk = is_resubmitted & (status == "aborted")
    if is_chunk.any():  # A real engine does not report when an aborted request left its queue.
        times[0, is_chunk] = _as_floats(turns["submitted_s"])[mine][is_chunk]
    started, first, ended = (_as_floats(each) for each in times - paused_s(times))
    prefilled = _as_floats(turns["prompt_tokens"])[mine] - _as_floats(turns["cached_tokens"])[mine]
    # A turn recomputes its context after the first weight load during it, or otherwise at about its start.
    load_s = np.sort(_as_floats(loads["finished_s"])[loaded])
    next_load_s = np.append(load_s - paused_s(load_s), np.inf)[np.searchsorted(load_s, times[0], "right")]
    prefill_s = np.concatenate([first, np.where(next_load_s < ended, next_load_s, first)])
    prefilled = np.concatenate([prefilled, _as_floats(turns["recomputed_tokens"])[mine]])
    order = np.argsort(prefill_s, kind="stable")
    tokens_until = np.concatenate([[0.0], np.cumsum(prefilled[order])])
    until, before = (np.searchsorted(prefill_s[order], each, "right") for each in (ended, started))
    steps = _step_features(first, ended, known)
    decoding = steps(started, first) + (num_tokens - 1)[:, None] * steps(first, ended)
    again_s = np.sort(first[is_resubmitted])
    again = _as_floats(np.searchsorted(again_s, ended, "right") - np.searchsorted(again_s, started, "right"))
    rows = np.column_stack([decoding, tokens_until[until] - tokens_until[before], again, ended - started])
    kept = ((status == "finished") | is_chunk) & (ended > started) & (num_tokens > 0)
    return rows[kept], started[kept], ended[kept], ~is_resubmitted[kept]


def _step_features(first: Floats, ended: Floats, known: StepFit) -> Callable[[Floats, Floats], Floats]:
    """Return a function that gives the regression features of the mean engine step between two times.

    A step takes `A + b * B` seconds at batch size B, so the features are 1 and B if B is constant. If B
    varies, small batches run more steps per second, so the mean step time is a harmonic mean over time. The
    features are then that mean's derivatives by A and b, evaluated at the current fit `known`.
    """

    def per_s(batch: Floats) -> Floats:
        return 1.0 / (known.decode_base_s + known.decode_per_seq_s * np.maximum(1.0, batch))

    steps = _integral(first, ended, per_s)
    by_base = _integral(first, ended, lambda batch: per_s(batch) ** 2)
    by_batch = _integral(first, ended, lambda batch: batch * per_s(batch) ** 2)

    def between(begin: Floats, end: Floats) -> Floats:
        count = steps(end) - steps(begin)
        has_steps = (count > 0) & (begin >= first.min())  # Clock resolution is finite.
        scale = (end - begin) / np.where(has_steps, count, np.inf) ** 2
        base, batch = (scale * (total(end) - total(begin)) for total in (by_base, by_batch))
        return np.column_stack([np.where(has_steps, base, 1.0), batch])

    return between


def _integral(
    started: Floats, ended: Floats, rate: Callable[[Floats], Floats] = np.sign
) -> Callable[[Floats], Floats]:
    """Return a function of t that integrates `rate(n)` over time up to t.

    Here n is the number of intervals [started, ended] that contain each instant. The default `rate` gives the
    time covered by any interval.
    """
    if not len(started):
        return np.zeros_like
    times = np.concatenate([started, ended])
    steps = np.concatenate([np.ones(len(started)), -np.ones(len(ended))])
    order = np.argsort(times, kind="stable")
    times, open_spans = times[order], np.cumsum(steps[order])
    total = np.concatenate([[0.0], np.cumsum(rate(open_spans[:-1]) * np.diff(times))])

    def until(at: Floats) -> Floats:
        return np.interp(at, times, total)

    return until


def _mean_error(fitted_s: Floats, seconds: Floats) -> float:
    """Return the mean absolute residual, as a fraction of the mean duration."""
    mean_s = float(seconds.mean())
    return float(np.abs(fitted_s - seconds).mean()) / mean_s if mean_s > 0 else 0.0


def _as_floats(column: Any) -> Floats:
    return np.asarray(column, dtype=np.float64)


def least_squares(features: Floats, seconds: Floats) -> Floats:
    """Return the non-negative least-squares coefficients."""
    scale = np.abs(features).max(axis=0)
    scale[scale == 0.0] = 1.0
    return optimize.nnls(features / scale, seconds)[0] / scale


def _near_prior(features: Floats, seconds: Floats, prior: Floats, noise_s: float) -> Floats:
    """Fit positive coefficients that keep the proportions of `prior` unless the data contradict them.

    Changing a proportion by a factor of e costs as much as one residual of `noise_s`. The Huber loss keeps an
    outlier or a poor prior from dominating. If a feature is 0 in every row, its coefficient scales with the
    other coefficients.
    """
    sizes = np.abs(features).sum(axis=0)
    least = _MIN_PRIOR_FRACTION * float(sizes @ prior) / np.where(sizes > 0, sizes, np.inf)
    prior = np.maximum(prior, least)

    def residuals(logs: Floats) -> Floats:
        errors = (features @ (prior * np.exp(logs)) - seconds) / noise_s
        return np.concatenate([errors, logs - logs.mean()])

    start = np.full(len(prior), np.log(np.abs(seconds).sum() / np.abs(features @ prior).sum()))
    return prior * np.exp(optimize.least_squares(residuals, start, loss="huber").x)


def overhead_and_factor(work_s: Floats, seconds: Floats, assumed_s: float) -> Floats:
    """Fit `seconds = overhead + factor * work_s` to measured train steps, and return both coefficients.

    If steps are faster than predicted, the fit lowers the overhead before the factor, because the work is
    derived from the cost model and the overhead is only a guess.

    Args:
        work_s: Each step's compute time according to the cost model.
        assumed_s: The initial guess of the overhead.
    """
    seconds = np.maximum(seconds, _MIN_DURATION_S)
    features, noise_s = np.column_stack([np.ones(len(work_s)), work_s]), _NOISE * float(np.median(seconds))
    prior = np.array([min(assumed_s, max(float(np.median(seconds - work_s)), noise_s)), 1.0])
    errors_s = features @ _near_prior(features, seconds, prior, noise_s) - seconds
    scatter_s = 1.48 * np.median(np.abs(errors_s))  # A robust estimate of the standard deviation.
    spare = max(0, len(seconds) - 2)  # With fewer steps, the assumed noise gets more weight.
    return _near_prior(features, seconds, prior, math.sqrt((spare * scatter_s**2 + noise_s**2) / (spare + 1)))


def _decorrelated(rows: Floats, started_s: Floats, ended_s: Floats, jitter_s: float) -> Floats:
    """Whiten regression rows whose errors are correlated because their time intervals overlap.

    This is generalized least squares.

    Args:
        jitter_s: The timestamp noise, expressed as the length of an interval with the same error variance.
    """
    order = np.argsort(started_s, kind="stable")
    parts: list[Any] = []
    for block in np.array_split(order, -(-len(order) // _BLOCK)):
        first, last = started_s[block], ended_s[block]
        shared_s = np.maximum(0.0, np.minimum.outer(last, last) - np.maximum.outer(first, first))
        lower = np.linalg.cholesky(shared_s + jitter_s * np.eye(len(block)))
        parts.append(np.linalg.solve(lower, rows[block]))
    return np.concatenate(parts)


def _decorrelated_noise(seconds: Floats) -> float:
    """Return the expected error of a regression row after whitening by `_decorrelated`.

    The median of the durations in `seconds` is assumed to have a relative error of `_NOISE`.
    """
    return _NOISE * float(np.sqrt(np.median(seconds)))
