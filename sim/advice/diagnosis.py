"""Calibrates a job's cost model to its training log, and reports the stages that are slow.

The log's stage times are compared with simulated ones. If logged timers are nested, each cost is fitted to the
innermost one. Time that no cost explains is assumed to be equal in every setup.
"""

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

from libra.config.document import load_document
from libra.config.reading.tree import Document
from libra.core.errors import UserError, without_place
from libra.frameworks.options import GPU, GPUS, RESPONSE_TOKENS
from sim.advice.models import model_of
from sim.advice.preparing import Prepared, prepare
from sim.advice.readers.logs import Log
from sim.advice.readers.source import Source
from sim.advice.request import JOB, Inputs
from sim.advice.steps import Calibration, StepTimer, StepTimes
from sim.advice.studies import FrameworkStudy, Study
from sim.advice.wording import number

_FINDING_SHARE: Final = 0.1
"""The fraction of a step above which a stage's unexplained time is reported."""
_SLOW_ROLLOUT: Final = "a slower GPU than given, a slow CPU, many responses at the limit, or preemptions"
_SLOW_TRAINER: Final = "a slower GPU or network than given, attention without a flash kernel, or offloading"
_CAUSES: Final = {
    "decoding": _SLOW_ROLLOUT,
    "generation": f"loading weights or waking engines within this timer, {_SLOW_ROLLOUT}",
    "wait for rollout": f"slow tools, {_SLOW_ROLLOUT}",
    "rest of generation": "loading weights or an adapter into the engines, waking them, or waiting for the slowest",
    "tools": "a slow or overloaded tool server, or a limit on concurrent calls",
    "rewards": "a reward function that scores one sample after another, or a remote judge",
    "weight sync": "a slow network, or weights that pass through a disk or the host",
    "other": "a stage without a timer here, dumps of rollouts, logging, profiling or data loading",
}

_MOST_FACTOR: Final = 2.0
"""The largest factor by which calibration may scale a stage's predicted time."""
_MIN_FACTOR: Final = 0.05
_NUM_ROUNDS: Final = 3
_TRAINING: Final = {"log-probs": ("log-probs", "reference"), "critic": ("critic",), "update": ("update",)}
"""The training stages that each row of the diagnosis table combines."""
_ROLLOUT: Final = ("decoding", "generation", "rest of generation", "tools")


def diagnosed(inputs: Inputs, scratch: Path, on_work: Callable[[int], object]) -> Prepared:
    """Prepare a job for the search, with its costs calibrated to its training log, if it has one.

    The fit uses the logged run's own setup and lengths.

    Raises:
        UserError: If the job is invalid or cannot be fitted to the log.
    """
    if (log := inputs.log) is None or (inputs.source and not inputs.logged):
        return prepare(inputs, scratch, on_work)
    # A run with a different setup does not show that this setup fits in memory.
    unproven = replace(log, steps=(), peak_gib=None)
    as_logged = _as_logged(inputs, log)
    if _model(inputs.source) != _model(inputs.logged):
        unproven = replace(unproven, model=None)
    is_same = (inputs.logged, as_logged.experiment) == (inputs.source, inputs.experiment)
    is_same &= as_logged.request.gpus == inputs.request.gpus
    logged = prepared = prepare(inputs if is_same else replace(inputs, log=unproven), scratch, on_work)
    if as_logged.request != inputs.request or not is_same:
        (folder := scratch / "logged").mkdir()
        gpu = inputs.request.gpu or (prepared.job["gpu"] if inputs.source else None)
        # A run record specifies its own hardware.
        gpu = None if log.recorded and log.recorded.hardware else gpu
        logged = prepare(replace(as_logged, request=replace(as_logged.request, gpu=gpu)), folder, on_work)
    then, now = (each.job["max_new_tokens"] or 0 for each in (logged, prepared))
    is_cut = then < now and (log.truncated_share or (log.longest_tokens or 0) >= then)
    if is_cut and not (inputs.request.mean_response_tokens or inputs.request.workload):
        raise UserError(
            f"has responses cut at {then:,} tokens",
            place=log.path,
            fix=("give ", RESPONSE_TOKENS),
        )
    if not (log.step_s or log.generation_s or log.training_s):
        prepared.warnings.append(f"{log.path} has no step times, so nothing is calibrated")
        return prepared
    try:
        unfitted_s = logged.timer.times(given := logged.study.given()).step_s
    except UserError as error:
        problem = without_place(error, JOB)
        raise UserError(
            f"cannot be fitted, since {problem}",
            place=log.path,
            fix=("check ", GPU, " and ", GPUS),
        ) from None
    fit = calibrate(logged.timer, given, as_logged.log or log, logged.study)
    unexplained = {row["stage"]: max(0.0, row["unexplained_s"]) for row in fit["diagnosis"]}
    if inputs.source is None or inputs.source.is_presumed:
        edited_s = unfitted_s + unexplained.get("tools", 0.0) + unexplained.get("rewards", 0.0)
        prepared.if_edited = edited_s / fit["step_s"]
        prepared.warnings.append(
            f"{log.path} shows no configuration, so it is taken to be of this job. If you have edited the job since, "
            f"its step is a simulated {number(edited_s)} s and not {number(fit['step_s'])}, and the ranges reach "
            "that far; give the file as it ran, and each edit with --set"
        )
    prepared.fit, prepared.timer.calibration = fit | {"findings": _findings(fit)}, logged.timer.calibration
    # If the workload has tool waits, they replace the logged tool time.
    simulated_s = unexplained.get("tools", 0.0) if prepared.timer.sizes.waits_s.any() else 0.0
    prepared.timer.unexplained_s = logged.timer.unexplained_s - simulated_s
    if isinstance(prepared.study, FrameworkStudy) and isinstance(logged.study, FrameworkStudy):
        prepared.study.cost_model.factors.update(logged.study.cost_model.factors)
    prepared.warnings += [*_log_mismatch_warnings(log, logged.job, prepared.job), *_poor_fit_warnings(fit)]
    return prepared


def _model(source: Source | None) -> str:
    return source.settings.changed({}).peek(source.framework.MODEL_KEY) if source else ""


def _as_logged(inputs: Inputs, log: Log) -> Inputs:
    """Return `inputs` with the logged run's config and response lengths in place of the requested ones."""
    request, source = inputs.request, copy(inputs.logged)
    if log.response_tokens:
        request = replace(
            request,
            mean_response_tokens=None,
            mean_prompt_tokens=None if log.prompt_tokens else request.mean_prompt_tokens,
            mean_turns=None if log.turns else request.mean_turns,
            workload=None,
        )
    if source is None:
        if request.file and "cluster" in (written := load_document(request.file)).tree:
            return replace(inputs, request=replace(request, gpus=None), experiment=written)
        return replace(inputs, request=request)
    job = source.framework.read(source.settings.changed({}))
    try:  # Use the job's model for the logged run only if nothing else identifies the logged model.
        request = request if model_of(job, source, log.model).is_guess else replace(request, model=None)
    except UserError:
        source.settings = source.settings.changed({source.framework.MODEL_KEY: _model(inputs.source)})
    own = job.deployment.num_gpus
    gpus = round(log.gpus) if log.gpus and job.deployment.colocated and not log.dump else own
    request = request if gpus == (request.gpus or own) else replace(request, gpus=gpus)
    if source.framework.DIALECT.metrics.per_update and (count := job.mini_batches * job.epochs) > 1:
        log = _by_generation(log, count)
    return replace(inputs, request=request, source=source, log=log)


def _by_generation(log: Log, count: int) -> Log:
    """Convert a log's times per optimizer update to times per rollout batch, which spans `count` updates.

    Each log line reports the mean since the previous line.
    """
    groups = [log.steps_s[i : i + count] for i in range(0, max(1, len(log.steps_s) - count + 1), count)]
    steps_s = tuple(count * mean(group) for group in groups if group)
    return replace(log, steps_s=steps_s, step_s=median(steps_s) if steps_s else None)


def _log_mismatch_warnings(log: Log, logged: dict[str, Any], job: dict[str, Any]) -> list[str]:
    """Return warnings if the job and the logged run differ in model, or by over 5 % in lengths or GPUs."""
    sizes = {
        "response tokens": "mean_response_tokens",
        "prompt tokens": "mean_prompt_tokens",
        "turns": "mean_turns",
        "GPUs": "gpus",
    }
    found = [
        (f"{number(logged[key]).removesuffix('.0')} {name}", number(job[key]).removesuffix(".0"))
        for name, key in sizes.items()
        if abs(logged[key] / job[key] - 1) > 0.05
    ]
    found += [(logged["model"], job["model"])] if logged["model"] != job["model"] else []
    return [
        f"{log.path} has {then}, and the job {now}; the costs are fitted at the former and predict the latter"
        for then, now in found
    ]


def _findings(fit: dict[str, Any]) -> list[str]:
    """Describe each stage whose logged time is well above the cost model's prediction, largest gap first."""
    step_s, rows = fit["step_s"], sorted(fit["diagnosis"], key=lambda row: -row["unexplained_s"])
    return [
        f"{row['stage'].capitalize()}: {row['logged_s']:.1f} s, {row['logged_s'] / step_s:.0%} of the step, where "
        f"{row['expected_s']:.1f} s are expected. {row['unexplained_s']:.1f} s are taken to stay in every setup. "
        f"Usual causes: {_CAUSES.get(row['stage'], _SLOW_TRAINER)}."
        for row in rows
        if row["unexplained_s"] >= _FINDING_SHARE * step_s
    ]


def _poor_fit_warnings(fit: dict[str, Any]) -> list[str]:
    """Return a warning about fitted stages whose logged and expected times differ by over `_MOST_FACTOR`.

    Calibration cannot explain such a difference.
    """
    ratios = {
        row["stage"]: row["logged_s"] / row["expected_s"]
        for row in fit["diagnosis"]
        if row["stage"] in ("decoding", "generation", "log-probs", "critic", "update", "training")
        and row["logged_s"]
        and row["expected_s"]
        and abs(row["logged_s"] - row["expected_s"]) >= _FINDING_SHARE / 2 * fit["step_s"]
    }
    named = [f"{name} {ratio:.2g}" for name, ratio in ratios.items() if max(ratio, 1 / ratio) > _MOST_FACTOR]
    return [
        f"logged over expected time is beyond a factor of {_MOST_FACTOR:g} ({', '.join(named)}), which the fit "
        "cannot explain; check --gpu, --gpus and the model"
    ] * bool(named)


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


def calibrate(timer: StepTimer, given: Document, log: Log, study: Study) -> dict[str, Any]:
    """Calibrate the costs in `timer` and `study` to a training log, and return a summary of the fit.

    Args:
        given: The config of the logged run.
        study: The job's setup search. For an external framework, each training stage is fitted separately.

    Raises:
        UserError: If the setup cannot run, or the logged times are implausibly short for this job.
    """
    before, is_serial = timer.times(given), not timer.resolved(given).experiment.batches_ahead
    stages = study.stages_s() if isinstance(study, FrameworkStudy) else {"update": before.training_s}
    training = _training_rows(stages, log, by_stage=isinstance(study, FrameworkStudy))
    sync_s = max(0.0, before.step_s - before.generation_s - before.training_s) * is_serial
    if is_serial:
        in_generation = isinstance(study, FrameworkStudy) and study.cost_model.job.host.sync_in_generation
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
    return expected_s if logged_s is None else min(logged_s, _MOST_FACTOR * expected_s)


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
    """Shrink the predicted decode and training times that the log lacks, so that they fit in its step time.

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
        study.cost_model.factors.update({name: factor / whole for name, factor in factors.items()})


def _fit_engines(study: Study, timer: StepTimer, log: Log, ratio_of: Callable[[StepTimes], float]) -> None:
    """Calibrate the simulated rollout time to the log by iteratively adjusting its multiplier.

    `ratio_of` returns the logged time divided by the simulated time, which should reach 1.
    """
    for _ in range(_NUM_ROUNDS):
        if abs((ratio := ratio_of(timer.times(study.given()))) - 1) > 0.002:
            factor = _checked(min(ratio * timer.calibration.rollout, _MOST_FACTOR), "rollout", log)
            timer.calibration = replace(timer.calibration, rollout=factor)


def _fit_overlapped(study: Study, timer: StepTimer, log: Log, before: StepTimes) -> list[_Row]:
    """Calibrate an asynchronous job's rollout time, which a log often reveals only as the trainer's wait."""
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
