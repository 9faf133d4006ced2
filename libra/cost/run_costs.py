"""Costs of the machine that a run was recorded on: from its tables to coefficients, with what they leave unexplained.

Pure functions over columns (name to array, as the tables of a run have them). What is fitted:

- per TP degree, the engine's step: `A + b * B + p * P` seconds, with B turns decoding beside and P prompt tokens
  prefilled in the step. A record shows turns, not steps. A turn of n tokens takes part in n steps (its first token
  comes from the step that ends its prefill), so its time from admission to its last token, weight loads taken out, is
  n A + b (turns decoding on the replica, summed over those steps) + p (tokens prefilled there meanwhile, its own
  included). Turns that run together share their steps, so the fit counts each stretch of time once. Each
  resubmission on the replica meanwhile, as after a chunk, adds r seconds;
- the train step: seconds fixed and per token. Publication: the mean. Loads: the mean of the TP degree.

Turns are fitted as a whole because of what real records hold: a driver hears of the first tokens of short answers
together with the last, so time to the first token and time per token are not to be told apart there.

What a turn of a real run waits for (HTTP, tokenizer, the event loops of driver and engine, a machine with other work)
is inside of its times, so it shows up here as part of the step time. The result describes a stack on a machine at a
load, not a GPU: it predicts runs of the same stack at about that load. Context length and a least time of steps that
prefill have no coefficients of their own; their mean effect is in A, b and p. Where all turns of a record meet the
same concurrency, A and b cannot be told apart. Such terms keep the proportions that the cost models give them.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from libra.core._averages import mean
from libra.core.errors import UserError
from libra.cost._regression import (
    decorrelated,
    decorrelated_noise,
    least_squares,
    near_prior,
    overhead_and_factor,
)
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.training.step_time import TrainCost

Floats: TypeAlias = npt.NDArray[np.float64]
Columns: TypeAlias = Mapping[str, Any]
"""Arrays of equal length by name; times in seconds."""
_Part: TypeAlias = tuple[Floats, Floats, Floats, npt.NDArray[np.bool_]]

MIN_TURNS: Final = 8
"""Fewer turns of a TP degree fix no three coefficients worth the name."""

SAME_SIZE: Final = 0.05
"""Train steps whose tokens differ by less than this share of their mean say nothing about a cost per token."""

_MIN_RESUBMISSIONS: Final = 0.01
"""Per generated token. Rarer ones take too little of a run's time to be told from the errors of the other terms."""
_JITTER_STEPS: Final = 16
"""A turn's timestamps are taken to be as uncertain as the time of so many steps."""
_PASSES: Final = 3
"""Each pass of the fit is a Gauss-Newton step from the step times of the one before."""


@dataclass(frozen=True, slots=True)
class StepFit:
    """Step time of replicas of one TP degree, in seconds: A, b, p and r of the module.

    num_turns: fitted. mean_error: mean absolute residual of a turn's time over the mean time of a turn (fraction).
    mean_sequences, mean_prefill_tokens, mean_resubmissions: of the mean step.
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
    """Train step: fixed_s + per_token_s * tokens. mean_error as in `StepFit`, over `num_steps`."""

    fixed_s: float
    per_token_s: float
    num_steps: int
    mean_error: float

    def step_s(self, num_tokens: int) -> float:
        """Seconds of a step on so many tokens (prompts and outputs)."""
        return self.fixed_s + self.per_token_s * num_tokens


@dataclass(frozen=True, slots=True)
class RunCosts:
    """All that a run's record says of its costs.

    steps: by TP degree. train: None for a run without train steps. publish_s, load_s (by TP degree): means, 0 where
    there were none; a TP degree that loaded nothing takes the mean of the others.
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
    """Fit everything. Raises UserError where a TP degree has too few turns.

    turns: columns of `libra.record.schema.TURNS`. loads: replica_id, started_s, finished_s of weight loads.
    train_steps: columns of `TRAIN_STEPS`. replicas, by TP degree, and trainer: the modelled costs, for the
    proportions that the record leaves open.
    """
    tp, replica_id = np.asarray(turns["tp"]), np.asarray(turns["replica_id"])
    degrees = [int(degree) for degree in np.unique(tp)]
    if not degrees:
        raise UserError("the run has no turn to fit costs to; give a run that generated something")
    load_s = _numbers(loads["finished_s"]) - _numbers(loads["started_s"])
    loaded = np.asarray(loads["replica_id"]).astype(np.int64)
    load_means = {
        degree: mean(load_s[np.isin(loaded, replica_id[tp == degree])], mean(load_s, 0.0))
        for degree in degrees
    }
    publish_s = _numbers(train_steps["publish_finished_s"]) - _numbers(train_steps["publish_started_s"])
    seconds = _numbers(train_steps["finished_s"]) - _numbers(train_steps["started_s"])
    seconds += np.nan_to_num(_numbers(train_steps.get("streamed_s", 0.0)))
    return RunCosts(
        steps={degree: fit_steps(turns, loads, degree, (replicas or {}).get(degree)) for degree in degrees},
        train=fit_train(_numbers(train_steps["num_tokens"]), seconds, trainer) if len(seconds) else None,
        publish_s=mean(publish_s[np.isfinite(publish_s)], 0.0),
        load_s=load_means,
    )


def fit_steps(turns: Columns, loads: Columns, tp: int, modelled: ReplicaCost | None = None) -> StepFit:
    """Step time of the replicas of one TP degree. Raises UserError for fewer than `MIN_TURNS` finished turns.

    modelled: gives the proportions that the turns leave open. Without it they are equal shares of a step.
    """
    on_degree = np.asarray(turns["tp"]) == tp
    replicas = np.unique(np.asarray(turns["replica_id"])[on_degree])
    contexts = (_numbers(turns["prompt_tokens"]) + _numbers(turns["output_tokens"]) / 2)[on_degree]
    fit = StepFit(tp, 1.0, 0.0, 0.0, 0, 0.0)
    for _ in range(_PASSES):
        parts = [_turns_of_replica(turns, loads, int(replica_id), fit) for replica_id in replicas]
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
    totals = (rows / batches[:, None]).sum(axis=0)  # over the engines' steps, each of which counts once
    mean_step = totals[:-1] / totals[0]
    if modelled is None:
        prior = 1.0 / np.maximum(mean_step, 1e-3)
        prior[-1] *= mean_step[-1] > 0
    else:
        prior = _terms_of(modelled, float(batches.max()), context_tokens)
    terms, noise_s = prior, decorrelated_noise(seconds)
    spans = [(own[whole], began[whole], ended[whole]) for own, began, ended, whole in parts if whole.any()]
    if spans:
        apart = np.concatenate([decorrelated(*each, jitter_s) for each in spans])
        terms = near_prior(apart[:, :-1], apart[:, -1], prior, noise_s)
    if mean_step[-1]:
        terms = _with_resubmissions(terms, rows / np.sqrt(batches * (features @ terms))[:, None], noise_s)
    terms *= totals[-1] / (totals[:-1] @ terms)  # Outliers do not shape a step, but their time has passed.
    error = _mean_error(features @ terms, seconds)
    base_s, per_seq_s, prefill_s, resubmission_s = terms.tolist()
    _, batch, tokens, again = mean_step.tolist()
    return StepFit(
        tp, base_s, per_seq_s, prefill_s, len(seconds), error, batch, tokens, again, resubmission_s
    )


def _with_resubmissions(terms: Floats, rows: Floats, noise_s: float) -> Floats:
    """Return the terms with r fitted to all rows, against A, b and p together.

    A resubmission waits for steps that its row does not count, so chunks would distort their proportions.
    """
    basis = np.column_stack([terms * [1, 1, 1, 0], terms * [0, 0, 0, 1]])
    return basis @ near_prior(rows[:, :-1] @ basis, rows[:, -1], np.ones(2), noise_s)


def _terms_of(cost: ReplicaCost, batch: float, context_tokens: float) -> Floats:
    """Return A, b, p and r of a modelled cost, between one sequence and `batch` of them."""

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
    """Fixed and per-token part of a train step.

    modelled: divides the time where steps are of about the same size. Without it, all of it is then fixed.
    """
    features, mean_tokens = np.column_stack([np.ones(len(seconds)), num_tokens]), float(num_tokens.mean())
    if modelled is not None and mean_tokens:
        once_s, twice_s = (modelled.step_s(times * mean_tokens) for times in (1, 2))
        fixed_s, per_token_s = max(0.0, 2 * once_s - twice_s), (twice_s - once_s) / mean_tokens
        terms = overhead_and_factor(per_token_s * num_tokens, seconds, fixed_s) * [1, per_token_s]
        terms *= seconds.sum() / (features @ terms).sum()
    elif np.ptp(num_tokens) < SAME_SIZE * mean_tokens:
        terms = np.array([seconds.mean(), 0.0])
    else:
        terms = least_squares(features, seconds)
    return TrainFit(float(terms[0]), float(terms[1]), len(seconds), _mean_error(features @ terms, seconds))


def _turns_of_replica(turns: Columns, loads: Columns, replica_id: int, known: StepFit) -> _Part:
    """Return a row of four features and the seconds for each whole turn or later chunk on a replica, its start, its
    end, and whether it is a whole turn.

    The clock stands still during weight loads. Other attempts have no row, but count among those that decode and
    prefill beside the others. known: the step times so far.
    """
    mine = (np.asarray(turns["replica_id"]) == replica_id) & (_numbers(turns["first_token_s"]) >= 0)
    if not mine.any():
        return np.zeros((0, 5)), np.zeros(0), np.zeros(0), np.zeros(0, np.bool_)
    loaded = np.asarray(loads["replica_id"]).astype(np.int64) == replica_id
    paused_s = _integral(_numbers(loads["started_s"])[loaded], _numbers(loads["finished_s"])[loaded])
    times: Floats = np.array(
        [_numbers(turns[f"{x}_s"])[mine] for x in ("started", "first_token", "finished")]
    )
    status, num_tokens = np.asarray(turns["status"])[mine], _numbers(turns["output_tokens"])[mine]
    is_again = _numbers(turns.get("attempt", np.zeros(len(mine))))[mine] > 0
    is_again &= is_again.sum() > _MIN_RESUBMISSIONS * num_tokens.sum()
    is_chunk = is_again & (status == "aborted")
    if is_chunk.any():  # A real engine does not say when an aborted request left its queue.
        times[0, is_chunk] = _numbers(turns["submitted_s"])[mine][is_chunk]
    started, first, ended = (_numbers(each) for each in times - paused_s(times))
    prefilled = _numbers(turns["prompt_tokens"])[mine] - _numbers(turns["cached_tokens"])[mine]
    # A turn computes its context again after the first load that it meets, or else about when it begins.
    load_s = np.sort(_numbers(loads["finished_s"])[loaded])
    next_load_s = np.append(load_s - paused_s(load_s), np.inf)[np.searchsorted(load_s, times[0], "right")]
    prefill_s = np.concatenate([first, np.where(next_load_s < ended, next_load_s, first)])
    prefilled = np.concatenate([prefilled, _numbers(turns["recomputed_tokens"])[mine]])
    order = np.argsort(prefill_s, kind="stable")
    tokens_until = np.concatenate([[0.0], np.cumsum(prefilled[order])])
    until, before = (np.searchsorted(prefill_s[order], each, "right") for each in (ended, started))
    steps = _step_features(first, ended, known)
    decoding = steps(started, first) + (num_tokens - 1)[:, None] * steps(first, ended)
    again_s = np.sort(first[is_again])
    again = _numbers(np.searchsorted(again_s, ended, "right") - np.searchsorted(again_s, started, "right"))
    rows = np.column_stack([decoding, tokens_until[until] - tokens_until[before], again, ended - started])
    kept = ((status == "finished") | is_chunk) & (ended > started) & (num_tokens > 0)
    return rows[kept], started[kept], ended[kept], ~is_again[kept]


def _step_features(first: Floats, ended: Floats, known: StepFit) -> Callable[[Floats, Floats], Floats]:
    """Return a function that gives the factors of A and of b in the mean step between two times.

    They are 1 and B while the batch stays the same. Otherwise small batches have more of the steps than of the time,
    so the mean step is a harmonic mean over time. These are its derivatives at `known`.
    """

    def per_s(batch: Floats) -> Floats:
        return 1.0 / (known.decode_base_s + known.decode_per_seq_s * np.maximum(1.0, batch))

    steps = _integral(first, ended, per_s)
    by_base = _integral(first, ended, lambda batch: per_s(batch) ** 2)
    by_batch = _integral(first, ended, lambda batch: batch * per_s(batch) ** 2)

    def between(begin: Floats, end: Floats) -> Floats:
        count = steps(end) - steps(begin)
        has_steps = (count > 0) & (begin >= first.min())  # Clocks have a resolution.
        scale = (end - begin) / np.where(has_steps, count, np.inf) ** 2
        base, batch = (scale * (total(end) - total(begin)) for total in (by_base, by_batch))
        return np.column_stack([np.where(has_steps, base, 1.0), batch])

    return between


def _integral(
    started: Floats, ended: Floats, rate: Callable[[Floats], Floats] = np.sign
) -> Callable[[Floats], Floats]:
    """Return the integral up to a time of `rate` of the number of open spans [started, ended], as a function."""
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
    """Return the mean absolute residual over the mean time."""
    mean_s = float(seconds.mean())
    return float(np.abs(fitted_s - seconds).mean()) / mean_s if mean_s > 0 else 0.0


def _numbers(column: Any) -> Floats:
    return np.asarray(column, dtype=np.float64)
