"""Fits `cost.rollout.step_time_factors` by resimulating a recorded run until the turn latencies match.

The factors' proportions come from a regression that splits the engine step time into cost terms. The
regression runs on both the record and the simulation, so effects that it omits (context length, speculative
decoding, MoE experts) are omitted from both.

The factors' overall scale comes from the time per output token. That time includes queueing, which a real
record cannot isolate.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.errors import UserError
from libra.cost.regression import Floats
from libra.cost.run_costs import StepFit, fit_steps
from libra.cost.serving.sources import RolloutCostConfig
from libra.cost.serving.speculation import KEY, schedule_of
from libra.job.resolved import Resolved
from libra.record.reader import Run
from sim.runner.simulation import simulate
from sim.validation.tables import (
    columns_of,
    pauses_for_loads,
    replica_costs,
    turn_columns,
    weighted_quantile,
)

FACTORS_KEY: Final = "cost.rollout.step_time_factors"
_ROUNDS: Final = 5
"""The maximum number of fitting iterations. One is not enough, because slower steps lead to larger batches."""
_CONVERGENCE_TOLERANCE: Final = 0.005
_LIMITS: Final = (0.01, 100.0)
_NOISE_RATIO: Final = 1.25
"""If the cost terms' errors are within this ratio of each other, all terms are scaled equally. Two
simulations of the same job differ by as much.
"""
_DIVERGED: Final = 2.0
"""The error ratio above which the fit falls back to its best iteration. A cost term estimated from too few
turns can oscillate and diverge.
"""
_TERMS: Final = ("engine step", "sequence", "prefilled token", "resubmission")

_Factors: TypeAlias = float | tuple[float, ...]
_Row: TypeAlias = tuple[str, float, int, float, float, float]
"""A report row: the fitted quantity, its factor, the number of turns, and its seconds as measured, as
predicted before the fit and as predicted after it.
"""


class _Speed(NamedTuple):
    """The measured speed of the engines of one TP size in one run.

    `step` is None if there were too few turns to fit the step time.
    """

    num_turns: int
    token_s: float
    step: StepFit | None


def fit_engines(
    run: Run, resolved: Callable[[dict[str, Any]], Resolved]
) -> tuple[dict[int, _Factors], list[_Row]]:
    """Fit multipliers on the modelled inference step time, so that a simulation matches the recorded run.

    Returns the multipliers by TP size, and rows for the report.

    Args:
        resolved: A function that returns the run's config with the given overrides.
    """
    given = resolved({}).experiment
    measured, drafts = _speeds(run, given), _pinned_draft_lengths(given)
    own = given.cost.rollout
    setting = {tp: _as_config_value(_factors(own, tp)) for tp in own.step_time_factors}
    first = last = _simulated(resolved(drafts))
    tried = [(setting, first)]
    for number in range(_ROUNDS):
        config = replace(own, step_time_factors=setting)
        # Fit the proportions only once the overall scale is about right, since they depend on the batch
        # sizes.
        changes = {
            tp: _correction(measured[tp], last[tp], of_terms=number > 0) for tp in measured if tp in last
        }
        if number and all(np.allclose(each, 1.0, atol=_CONVERGENCE_TOLERANCE) for each in changes.values()):
            break
        setting = setting | {
            tp: _as_config_value(each * _factors(config, tp)) for tp, each in changes.items()
        }
        last = _simulated(resolved(drafts | {FACTORS_KEY: setting}))
        tried.append((setting, last))
    if _max_error_ratio(measured, last) > _DIVERGED:
        setting, last = min(tried, key=lambda each: _max_error_ratio(measured, each[1]))
    shown = sorted(measured.keys() & first.keys() & last.keys())
    return setting, [
        row for tp in shown for row in _rows(tp, setting[tp], [measured[tp], first[tp], last[tp]])
    ]


def _max_error_ratio(measured: dict[int, _Speed], simulated: dict[int, _Speed]) -> float:
    """Return the largest factor, in either direction, between measured and simulated time per token."""
    ratios = [measured[tp].token_s / simulated[tp].token_s for tp in measured if tp in simulated]
    return max((max(each, 1 / each) for each in ratios), default=1.0)


def _simulated(resolved: Resolved) -> dict[int, _Speed]:
    with TemporaryDirectory() as scratch:
        simulate(resolved, Path(scratch) / "run", on_problem=lambda problem: None)
        return _speeds(Run.open(Path(scratch) / "run"), resolved.experiment)


def _pinned_draft_lengths(experiment: ExperimentConfig) -> dict[str, Any]:
    """Return a config override that pins the run's draft lengths for speculative decoding.

    Otherwise, the fitted costs would select different lengths. Returns {} for a trained draft model or
    several TP sizes.
    """
    speculation, costs = experiment.heterogeneous_rollout.engine.speculation, experiment.rollout_costs()
    # One schedule covers all TP sizes, and a trained draft model's schedule also sets its number of passes.
    if not speculation.enabled or speculation.is_trained or len(costs) > 1:
        return {}
    (cost,) = costs.values()
    return {f"{KEY}.num_speculative_tokens_per_batch_size": [list(row) for row in schedule_of(cost)]}


def _speeds(run: Run, experiment: ExperimentConfig) -> dict[int, _Speed]:
    """Measure the time per output token and fit the step costs, for each TP size in the run.

    The time includes queueing and prefill, and is the median over all tokens.
    """
    turns: Any = run.turns
    tables, costs = (turn_columns(run), columns_of(pauses_for_loads(run))), replica_costs(experiment, run)
    is_timed = (turns["status"] == "finished") & (turns["finished_s"] > turns["started_s"])
    speeds: dict[int, _Speed] = {}
    for tp, own in turns[is_timed & (turns["output_tokens"] > 0)].groupby("tp"):
        tokens = own["output_tokens"].to_numpy(np.float64)
        seconds = (own["finished_s"] - own["submitted_s"]).to_numpy() / tokens
        step = None
        with suppress(UserError):
            step = fit_steps(*tables, int(tp), costs[tp])
        speeds[int(tp)] = _Speed(len(own), weighted_quantile(seconds, tokens, 0.5), step)
    return speeds


def _terms(step: StepFit) -> Floats:
    return np.array(
        [step.decode_base_s, step.decode_per_seq_s, step.prefill_per_token_s, step.resubmission_s]
    )


def _correction(real: _Speed, simulated: _Speed, *, of_terms: bool) -> Floats:
    level = np.full(len(_TERMS), real.token_s / simulated.token_s)
    if real.step is None or simulated.step is None:
        return level
    # The simulation omits work that the run dropped or left unfinished, so correct the scale for the load
    # difference.
    load, simulated_load = (
        [1.0, each.mean_sequences, each.mean_prefill_tokens, each.mean_resubmissions]
        for each in (real.step, simulated.step)
    )
    terms, simulated_terms = _terms(real.step), _terms(simulated.step)
    level *= (simulated_terms @ simulated_load) / (simulated_terms @ load)
    errors = terms / simulated_terms
    if not real.step.mean_resubmissions:
        errors[3] = errors[1]
    if not of_terms or errors.max() <= _NOISE_RATIO * errors.min():
        return level
    return level * errors * (simulated_terms @ load) / (terms @ load)


def _factors(config: RolloutCostConfig, tp: int) -> Floats:
    """Return the four multipliers on the modelled engine step time at a TP size.

    They scale the time per step, per sequence, per prefilled token and per resubmitted (interrupted) request.
    The last defaults to the per-sequence multiplier.
    """
    given = config.factors_at(tp)
    return np.array([*given, given[1]][: len(_TERMS)])


def _as_config_value(factors: Floats) -> _Factors:
    rounded = tuple(float(f"{factor:.4g}") for factor in np.clip(factors, *_LIMITS))
    if len(set(rounded)) == 1:
        return rounded[0]
    return rounded[:3] if rounded[3] == rounded[1] else rounded


def _rows(tp: int, setting: _Factors, speeds: list[_Speed]) -> Iterator[_Row]:
    terms, count = [_terms(each.step).tolist() for each in speeds if each.step], speeds[0].num_turns
    if isinstance(setting, tuple) and len(terms) == len(speeds):
        for name, factor, measured_s, before_s, after_s in zip(_TERMS, setting, *terms, strict=False):
            yield f"{name} at TP {tp}", factor, count, measured_s, before_s, after_s
    else:
        measured_s, before_s, after_s = (each.token_s for each in speeds)
        yield f"output token at TP {tp}", float(np.mean(setting)), count, measured_s, before_s, after_s
