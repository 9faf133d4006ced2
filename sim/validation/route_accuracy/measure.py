"""Compares remaining-length predictors with each other on a trace, and with the Bayes optimum."""

import math
from dataclasses import asdict, dataclass, replace
from typing import Any, Final, Protocol

import numpy as np

from libra.policies.prediction.predictor import PredictorConfig
from libra.policies.prediction.signals import SignalConfig
from libra.workloads.preset import load_preset
from libra.workloads.synthetic import PresetWorkload
from sim.validation.route_accuracy.asked import Asked, rows_of
from sim.validation.route_accuracy.keyed import KEYS, keyed, majority
from sim.validation.route_accuracy.learned import learned
from sim.validation.route_accuracy.optimal import optimal
from sim.validation.route_accuracy.scores import Score, bucket_of, clustered_error, score, terciles

SWITCHES: Final = ("prompt_id", "turn", "progress", "tool", "outcome", "payload")
"""The `PredictorConfig` feature flags that the ablation turns off, one at a time."""


class Bar(Protocol):
    """A tqdm-style progress bar that counts prompts."""

    def reset(self, total: float | None = None) -> None:
        """Restart the progress bar with a new total."""
        ...

    def update(self, n: float | None = 1) -> bool | None:
        """Advance the progress bar by `n`."""
        ...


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
        scores = {name: _json_safe(asdict(each)) for name, each in self.scores.items()}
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
        return _json_safe(asdict(self))


def table_of(
    asked: Asked, edges: tuple[float, ...] | None, payload_limits: tuple[float, float], bar: Bar
) -> Table:
    """Score all remaining-length predictors on the trajectories. Bucket `edges` default to terciles."""
    rows = rows_of(asked, payload_limits)
    edges = edges or terciles(rows.rest)
    truth = bucket_of(rows.rest, edges)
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
    bar: Bar,
) -> Curve:
    """Compare Libra's length predictor with baselines and the Bayes optimum on a synthetic workload.

    Bucket `edges` default to terciles.
    """
    preset = load_preset(workload.preset)
    rows = rows_of(asked, payload_limits)
    edges = edges or terciles(rows.rest)
    truth = bucket_of(rows.rest, edges)
    ours = learned(asked, edges, PredictorConfig(), SignalConfig(*payload_limits), bar.update)
    best = optimal(asked, workload, edges, seed=seed, on_prompt=bar.update)
    tables = {name: keyed(rows, edges, columns) for name, columns in KEYS.items() if "prompt" in columns}
    by_id = next(name for name, columns in KEYS.items() if columns == ("prompt",))
    by_turn = next(name for name, columns in KEYS.items() if columns == ("prompt", "turn"))
    gain = (ours.guess == truth).astype(np.float64) - (best.guess == truth)
    rho, lengthens = workload.group_correlation, workload.failure_lengthens
    return Curve(
        coupling=preset.group_correlation if rho is None else rho,
        failure_lengthens=preset.failure_lengthens if lengthens is None else lengthens,
        edges=edges,
        num_asked=len(truth),
        majority=float((majority(rows, edges).guess == truth).mean()),
        prompt_id=float((tables[by_id].guess == truth).mean()),
        id_turn=float((tables[by_turn].guess == truth).mean()),
        ours=float((ours.guess == truth).mean()),
        bayes=float((best.guess == truth).mean()),
        bayes_expects=float(best.certainty.mean()),
        bayes_unsure=float(best.split.mean()),
        gap=float(gain.mean()),
        gap_error=clustered_error(gain, rows.prompt),
        num_cut=asked.num_cut,
    )


def _json_safe(figures: dict[str, Any]) -> dict[str, Any]:
    """Replace non-finite floats, which JSON lacks, with None."""
    return {
        name: None if isinstance(value, float) and not math.isfinite(value) else value
        for name, value in figures.items()
    }
