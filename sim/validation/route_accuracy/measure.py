"""Compares remaining-length predictors with each other on a trace, and with the Bayes optimum.

The learned predictor is evaluated by leaving out one trajectory at a time. For each tested trajectory, a predictor
first trains on all other prompts, in file order. It then learns the same prompt's other samples one by one, as in a
run. Nothing is unlearned or approximated. To save time, the samples of a prompt share the first stage, and each
continues from its own copy of the resulting state. The cost is therefore one pass over the data per prompt.
"""

import pickle
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

import numpy as np

from libra.policies.prediction.history import SignalConfig
from libra.policies.prediction.predictor import PredictorConfig, RemainingLengthPredictor
from libra.record.manifest import finite_or_none
from libra.workloads.synthetic import PresetWorkload, preset_of
from libra.workloads.table import Floats, Ints
from sim.validation.route_accuracy.bayes import optimal
from sim.validation.route_accuracy.cases import (
    Answers,
    Asked,
    Rows,
    Score,
    bucket_of,
    clustered_error,
    rows_of,
    score,
    terciles,
)

KEYS: Final[dict[str, tuple[str, ...]]] = {
    "outcome + payload": ("ok", "payload"),
    "tool + outcome + payload": ("tool", "ok", "payload"),
    "turn + outcome + payload": ("turn", "ok", "payload"),
    "prompt id": ("prompt",),
    "id_turn (prompt id + turn)": ("prompt", "turn"),
    "prompt id + outcome + payload": ("prompt", "ok", "payload"),
    "prompt id + turn + outcome + payload": ("prompt", "turn", "ok", "payload"),
}
"""The `Rows` columns that each baseline predictor uses as its lookup key, by predictor name."""
_UPPER: Final = 90.0
"""The upper percentile that C-MLFQ compares with the mean remaining length."""

SWITCHES: Final = ("prompt_id", "turn", "progress", "tool", "outcome", "payload")
"""The `PredictorConfig` feature flags that the ablation turns off, one at a time."""

_UPPER_QUANTILE = 0.9


def majority(rows: Rows, edges: tuple[float, ...]) -> Answers:
    """Predict the most frequent remaining-length bucket of the other trajectories; the lowest on a tie."""
    truth = bucket_of(rows.remaining, edges)
    size = len(edges) + 1
    num = int(rows.who.max()) + 1
    own = np.bincount(rows.who * size + truth, minlength=num * size).reshape(num, size)
    guess = np.argmax(own.sum(axis=0) - own, axis=1)
    return Answers(guess[rows.who], None, None)


def keyed(rows: Rows, edges: tuple[float, ...], columns: Sequence[str]) -> Answers:
    """Predict the remaining-length bucket at each tool return with a lookup table keyed by `columns`.

    The prediction is the bucket of the mean remaining length over other trajectories' rows with the same key.
    If no other trajectory has the key, all their rows are used.
    """
    key = np.column_stack([getattr(rows, column) for column in columns])
    _, group = np.unique(key, axis=0, return_inverse=True)
    mean, upper = np.empty(len(group)), np.empty(len(group))
    alone: list[Ints] = []
    for members in _by_value(group.reshape(-1)):
        for mine in _by_value(rows.who[members]):
            others = np.delete(rows.remaining[members], mine)
            if len(others):
                mean[members[mine]], upper[members[mine]] = _mean_and_upper(others)
            else:
                alone.append(members[mine])
    for mine in alone:
        others = rows.remaining[rows.who != rows.who[mine[0]]]
        mean[mine], upper[mine] = _mean_and_upper(others) if len(others) else (0.0, 0.0)
    buckets = bucket_of(mean, edges)
    return Answers(buckets, buckets, bucket_of(upper, edges))


def _mean_and_upper(remaining: Floats) -> tuple[float, float]:
    return float(remaining.mean()), float(np.percentile(remaining, _UPPER))


def _by_value(values: Ints) -> list[Ints]:
    order = np.argsort(values, kind="stable")
    return np.split(order, np.flatnonzero(np.diff(values[order])) + 1)


@dataclass(frozen=True)
class Table:
    """The scores of all remaining-length predictors on one trace, by predictor name.

    `shares` is the fraction of test cases in each length bucket.
    """

    edges: tuple[float, ...]
    shares: list[float]
    num_asked: int
    scores: dict[str, Score]

    def content(self) -> dict[str, Any]:
        """Return the table as JSON-serializable data."""
        scores = {name: finite_or_none(asdict(each)) for name, each in self.scores.items()}
        return {"edges": self.edges, "shares": self.shares, "num_asked": self.num_asked, "scores": scores}


@dataclass(frozen=True)
class Curve:
    """The accuracy (0 to 1) of remaining-length predictors on one synthetic workload.

    Attributes:
        coupling: The length correlation among a prompt's samples.
        bayes_expects: The Bayes-optimal predictor's mean confidence.
        bayes_unsure: The fraction of cases on which two halves of its Monte Carlo samples disagree.
        gap: The accuracy of Libra's predictor minus the Bayes-optimal accuracy, on the same cases.
        gap_error: The gap's standard error, clustered by prompt.
        num_cut: The number of trajectories truncated at the context limit.
    """

    coupling: float
    failure_lengthens: float
    edges: tuple[float, ...]
    num_asked: int
    majority: float
    prompt_id: float
    id_turn: float
    ours: float
    bayes: float
    bayes_expects: float
    bayes_unsure: float
    gap: float
    gap_error: float
    num_cut: int

    def content(self) -> dict[str, Any]:
        """Return the fields as JSON-serializable data."""
        return finite_or_none(asdict(self))


def table_of(
    asked: Asked, edges: tuple[float, ...] | None, payload_limits: tuple[float, float], bar: Any
) -> Table:
    """Score all remaining-length predictors on the trajectories.

    Bucket `edges` default to terciles, and `bar` is a tqdm bar that counts prompts.
    """
    rows = rows_of(asked, payload_limits)
    edges = edges or terciles(rows.remaining)
    truth = bucket_of(rows.remaining, edges)
    variants = {"ours": PredictorConfig()}
    for switch in SWITCHES:
        variants[f"ours without {switch.replace('_', ' ')}"] = replace(PredictorConfig(), **{switch: False})
    bar.reset(total=len(variants) * len(asked.by_prompt()))
    answers = {"majority class": majority(rows, edges)}
    answers |= {name: keyed(rows, edges, columns) for name, columns in KEYS.items()}
    signals = SignalConfig(*payload_limits)
    for name, config in variants.items():
        answers[name] = learned(asked, edges, config, signals, bar.update)
    scores = {name: score(each, truth, rows.prompt) for name, each in answers.items()}
    shares = (np.bincount(truth, minlength=len(edges) + 1) / len(truth)).tolist()
    return Table(edges, shares, len(truth), scores)


def curve_point(
    workload: PresetWorkload,
    asked: Asked,
    edges: tuple[float, ...] | None,
    payload_limits: tuple[float, float],
    *,
    seed: int,
    bar: Any,
) -> Curve:
    """Compare Libra's length predictor with baselines and the Bayes optimum on a synthetic workload.

    `edges` and `bar` are as in `table_of`.
    """
    preset = preset_of(workload)
    rows = rows_of(asked, payload_limits)
    edges = edges or terciles(rows.remaining)
    truth = bucket_of(rows.remaining, edges)
    ours = learned(asked, edges, PredictorConfig(), SignalConfig(*payload_limits), bar.update)
    best = optimal(asked, workload, edges, seed=seed, on_prompt=bar.update)
    gain = (ours.guess == truth).astype(np.float64) - (best.guess == truth)
    return Curve(
        coupling=preset.group_correlation,
        failure_lengthens=preset.failure_lengthens,
        edges=edges,
        num_asked=len(truth),
        majority=float((majority(rows, edges).guess == truth).mean()),
        prompt_id=float((keyed(rows, edges, ("prompt",)).guess == truth).mean()),
        id_turn=float((keyed(rows, edges, ("prompt", "turn")).guess == truth).mean()),
        ours=float((ours.guess == truth).mean()),
        bayes=float((best.guess == truth).mean()),
        bayes_expects=float(best.certainty.mean()),
        bayes_unsure=float(best.split.mean()),
        gap=float(gain.mean()),
        gap_error=clustered_error(gain, rows.prompt),
        num_cut=asked.num_cut,
    )


def learned(
    asked: Asked,
    edges: tuple[float, ...],
    config: PredictorConfig,
    signals: SignalConfig,
    on_prompt: Callable[[], object] = lambda: None,
) -> Answers:
    """Predict the remaining-length bucket at each tool return with `RemainingLengthPredictor`, leave-one-out.

    Returns the most probable bucket, and the buckets of the mean and the P90. `on_prompt` is a progress
    callback.
    """
    num = sum(len(each.returns) for each in asked.trajectories)
    starts = np.cumsum([0, *(len(each.returns) for each in asked.trajectories)]).tolist()
    guess = np.empty(num, dtype=np.int64)
    mean, upper = np.empty(num), np.empty(num)
    for members in asked.by_prompt().values():
        base = RemainingLengthPredictor(config, signals)
        of_prompt = set(members)
        base.learn_all(each for i, each in enumerate(asked.trajectories) if i not in of_prompt)
        state = pickle.dumps(base)
        for position in members:
            predictor: RemainingLengthPredictor = pickle.loads(state)
            for other in members:
                if other != position:
                    predictor.learn(asked.trajectories[other])
            one = asked.trajectories[position]
            for k, returned in enumerate(one.returns, start=1):
                remaining = predictor.remaining(
                    one.prompt_id, one.prompt_tokens, returned.output_tokens, one.returns[:k]
                )
                row = starts[position] + k - 1
                guess[row] = int(np.argmax(remaining.bucket_probabilities(edges)))
                mean[row], upper[row] = remaining.mean_tokens, remaining.quantile(_UPPER_QUANTILE)
        on_prompt()
    return Answers(guess, bucket_of(mean, edges), bucket_of(upper, edges))
