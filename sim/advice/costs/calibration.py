"""Calibrates the cost model by comparing a training log's stage times with simulated ones.

If logged timers are nested, each cost is fitted to the innermost one. Time that no cost explains is assumed
to be equal in every setup.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.frameworks.options import GPU, GPUS
from sim.advice.readers.logs import Log
from sim.advice.steps import Calibration, StepTimer, StepTimes
from sim.advice.studies import FrameworkStudy, LibraStudy, Study

MOST_FACTOR: Final = 2.0
"""The largest factor by which calibration may scale a stage's predicted time."""
_MIN_FACTOR: Final = 0.05
_NUM_ROUNDS: Final = 3
_TRAINING: Final = {"log-probs": ("log-probs", "reference"), "critic": ("critic",), "update": ("update",)}
"""The training stages that each row of the diagnosis table combines."""
_ROLLOUT: Final = ("decoding", "generation", "rest of generation", "tools")


@dataclass(frozen=True, slots=True)
class _Row:
    """One stage's time as logged (None if absent), as predicted before calibration, and as fitted."""

    stage: str
    logged_s: float | None
    expected_s: float
    fitted_s: float

    @property
    def unexplained_s(self) -> float:
        return 0.0 if self.logged_s is None else self.logged_s - self.fitted_s


def calibrate(timer: StepTimer, given: Document, log: Log, study: Study | None = None) -> dict[str, Any]:
    """Calibrate the costs in `timer` and `study` to a training log, and return a summary of the fit.

    Args:
        given: The config of the logged run.
        study: The job's setup search. For an external framework, each training stage is fitted separately.

    Raises:
        UserError: If the setup cannot run, or the logged times are implausibly short for this job.
    """
    study = study or LibraStudy(given, given)
    before, is_serial = timer.times(given), not timer.resolved(given).experiment.batches_ahead
    stages = study.stages_s() if isinstance(study, FrameworkStudy) else {"update": before.training_s}
    training = _training_rows(stages, log, by_stage=isinstance(study, FrameworkStudy))
    sync_s = max(0.0, before.step_s - before.generation_s - before.training_s) * is_serial
    if is_serial:
        in_generation = isinstance(study, FrameworkStudy) and study.pricing.job.host.sync_in_generation
        tools_s = 0.0 if timer.sizes.waits_s.any() else log.tool_s or 0.0
        rollout, decoding_s = _rollout_rows(
            log, before.generation_s, (stages.get("fixed", 0.0), sync_s), tools_s, in_generation
        )
        training, decoding_s = _within_step(log, training, rollout, decoding_s, before.generation_s)
        _fit_training(study, timer, stages, training, log)
        _fit_engines(study, timer, log, lambda times: decoding_s / times.generation_s)
    else:
        _fit_training(study, timer, stages, training, log)
        rollout = _fit_overlapped(study, timer, log, before)
    after, scoring_s = timer.times(study.given()), stages.get("reward model", 0.0)
    rows = [*rollout, _Row("rewards", log.reward_s, scoring_s, scoring_s), *training]
    if log.step_s:
        timer.unexplained_s = log.step_s - after.step_s
        rows.append(_Row("other", timer.unexplained_s - sum(each.unexplained_s for each in rows), 0.0, 0.0))
    else:
        timer.unexplained_s = sum(each.unexplained_s for each in rows)
    return _calibration_summary(log, timer, rows, before, after)


def _explained(logged_s: float | None, expected_s: float) -> float:
    return expected_s if logged_s is None else min(logged_s, MOST_FACTOR * expected_s)


def _total(*times_s: float | None) -> float | None:
    return sum(filter(None, times_s)) or None


def _training_rows(stages: dict[str, float], log: Log, *, by_stage: bool) -> list[_Row]:
    logged = {
        "log-probs": _total(log.logprob_s, log.reference_s),
        "critic": _total(log.values_s, log.critic_s),
        "update": log.update_s,
    }
    expected = {row: sum(stages.get(name, 0.0) for name in names) for row, names in _TRAINING.items()}
    if not (by_stage and log.update_s):
        logged, expected = {"training": log.training_s or None}, {"training": sum(expected.values())}
    return [_Row(row, logged[row], each, _explained(logged[row], each)) for row, each in expected.items()]


def _rollout_rows(
    log: Log, expected_s: float, others_s: tuple[float, float], tools_s: float, sync_in_generation: bool
) -> tuple[list[_Row], float | None]:
    """Compare the logged and predicted time of each stage of a synchronous rollout.

    Args:
        expected_s: The predicted decode time.
        others_s: The predicted generation overhead and weight sync time.

    Returns:
        One row per stage, and the decode time to calibrate to (None if not logged).
    """
    (rest_s, sync_s), logged_sync_s = others_s, _total(log.sync_s, log.reshard_s)
    if sync_in_generation and logged_sync_s is None:
        rest_s, sync_s = rest_s + sync_s, 0.0
    outer_s = log.generation_s and max(0.0, log.generation_s - (log.reshard_s or 0.0))
    if log.decoding_s:
        logged_s = min(log.decoding_s, outer_s or log.decoding_s)
        decoding_s = _explained(logged_s, expected_s)
        tools_s = min(tools_s, outer_s - logged_s) if outer_s else tools_s
        rows = [
            _Row("decoding", logged_s, expected_s, decoding_s),
            _Row("rest of generation", outer_s and outer_s - logged_s - tools_s, rest_s, rest_s),
        ]
    elif outer_s:
        tools_s = min(tools_s, 0.95 * outer_s)
        logged_s = outer_s - tools_s
        share_s = logged_s * expected_s / (expected_s + rest_s)
        decoding_s = _explained(max(logged_s - rest_s, share_s), expected_s)
        rows = [_Row("generation", logged_s, expected_s + rest_s, decoding_s + rest_s)]
    else:
        decoding_s, rows = None, [_Row("generation", None, expected_s + rest_s, expected_s + rest_s)]
    rows += [_Row("tools", tools_s or None, 0.0, 0.0), _Row("weight sync", logged_sync_s, sync_s, sync_s)]
    return rows, decoding_s


def _within_step(
    log: Log, training: list[_Row], rollout: list[_Row], decoding_s: float | None, expected_s: float
) -> tuple[list[_Row], float]:
    """Scale down predicted decode and training times, if not logged, to fit within the logged step time.

    Returns the training rows and the decode time.
    """
    untimed_s = expected_s * (decoding_s is None) + training[0].expected_s * (not log.training_s)
    others_s = sum(each.logged_s or each.fitted_s for each in (*training, *rollout)) - untimed_s
    factor = 1.0
    if untimed_s and log.step_s:
        factor = min(1.0, max(2 * _MIN_FACTOR, (log.step_s - others_s) / untimed_s))
    if not log.training_s:
        training = [replace(each, fitted_s=factor * each.fitted_s) for each in training]
    return training, factor * expected_s if decoding_s is None else decoding_s


def _fit_training(
    study: Study, timer: StepTimer, stages: dict[str, float], rows: list[_Row], log: Log
) -> None:
    """Calibrate the simulated training time with one overall multiplier, plus one per stage for frameworks.

    The per-stage multipliers are relative to the overall one.
    """
    factors = dict.fromkeys(stages, 1.0)
    for row in (each for each in rows if each.expected_s):
        names = _TRAINING.get(row.stage) or [name for each in _TRAINING.values() for name in each]
        factors |= dict.fromkeys(names, row.fitted_s / row.expected_s)
    whole = sum(factors[name] * seconds for name, seconds in stages.items()) / sum(stages.values())
    timer.calibration = Calibration(training=_checked(whole, "training", log))
    if isinstance(study, FrameworkStudy):
        study.pricing.factors.update({name: factor / whole for name, factor in factors.items()})


def _fit_engines(study: Study, timer: StepTimer, log: Log, ratio_of: Callable[[StepTimes], float]) -> None:
    """Calibrate the simulated rollout time to the log by iteratively adjusting its multiplier.

    `ratio_of` returns the logged time divided by the simulated time, which should reach 1.
    """
    for _ in range(_NUM_ROUNDS):
        if abs((ratio := ratio_of(timer.times(study.given()))) - 1) > 0.002:
            factor = _checked(min(ratio * timer.calibration.rollout, MOST_FACTOR), "rollout", log)
            timer.calibration = replace(timer.calibration, rollout=factor)


def _fit_overlapped(study: Study, timer: StepTimer, log: Log, before: StepTimes) -> list[_Row]:
    """Calibrate an asynchronous job's rollout time, often known only from how long the trainer waited."""
    experiment, sync = timer.resolved(study.given()).experiment, _Row("weight sync", log.sync_s, 0.0, 0.0)
    if log.rollout_s and not experiment.partial_rollout:
        fitted_s = _explained(log.rollout_s, before.generation_s)
        _fit_engines(study, timer, log, lambda times: fitted_s / times.generation_s)
        return [_Row("generation", log.rollout_s, before.generation_s, fitted_s), sync]

    def ratio_of(times: StepTimes) -> float:
        # Without a logged wait, there is no evidence for slowing the engines down.
        target_s = min(times.step_s, log.step_s or times.step_s)
        if log.generation_s is not None:
            target_s = times.training_s + log.generation_s
        serial_s = times.training_s * experiment.colocate
        return max(0.4, (max(target_s, times.training_s) - serial_s) / (times.step_s - serial_s))

    _fit_engines(study, timer, log, ratio_of)
    waits_s = (max(0.0, each.step_s - each.training_s) for each in (before, timer.times(study.given())))
    return [_Row("wait for rollout", log.generation_s, *waits_s), sync]


def _checked(factor: float, name: str, log: Log) -> float:
    if factor < _MIN_FACTOR:
        raise UserError(
            f"its {name} takes {factor:.3g} times as long as simulated, so it is hardly of this job",
            place=log.path,
            fix=("check ", GPU, ", ", GPUS, " and the lengths"),
        )
    return factor


def _calibration_summary(
    log: Log, timer: StepTimer, rows: list[_Row], before: StepTimes, after: StepTimes
) -> dict[str, Any]:
    step_s = after.step_s + timer.unexplained_s
    parts = {"generation_s": _ROLLOUT, "training_s": (*_TRAINING, "training")}
    totals = {
        name: sum(each.fitted_s + each.unexplained_s for each in rows if each.stage in names)
        for name, names in parts.items()
    }
    stages = {
        name: {"logged": getattr(log, name), "before": getattr(before, name), "after": value}
        for name, value in (totals | {"step_s": step_s}).items()
        if value and getattr(log, name)
    }
    errors = [abs(step_s / each - 1) for each in log.steps_s] or [0.0]
    shown = [each for each in rows if max(each.logged_s or 0.0, each.expected_s) >= 0.005 * step_s]
    shown += [_Row("validation", log.validation_s, 0.0, log.validation_s)] if log.validation_s else []
    return {
        "log": str(log.path),
        "num_steps": len(log.steps_s),
        "rollout_factor": timer.calibration.rollout,
        "training_factor": timer.calibration.training,
        "extra_s": timer.unexplained_s,
        "stages": stages,
        "error_percent": 100 * median(errors),
        "step_s": step_s,
        "diagnosis": [
            {name: getattr(each, name) for name in ("stage", "logged_s", "expected_s", "unexplained_s")}
            for each in shown
        ],
    }
