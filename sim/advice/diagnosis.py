"""Calibrates a job's cost model to its training log, and reports the stages that are slow."""

from collections.abc import Callable
from copy import copy
from dataclasses import replace
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

from libra.config.document import load_document
from libra.core.errors import UserError, without_place
from libra.frameworks.options import GPU, GPUS, RESPONSE_TOKENS
from sim.advice.costs.calibration import MOST_FACTOR, calibrate
from sim.advice.costs.models import model_of
from sim.advice.preparing import Prepared, prepare
from sim.advice.readers.logs import Log
from sim.advice.readers.source import Source
from sim.advice.request import JOB, Inputs
from sim.advice.studies import FrameworkStudy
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
        prepared.study.pricing.factors.update(logged.study.pricing.factors)
    prepared.warnings += [*_log_mismatch_warnings(log, logged.job, prepared.job), *_poor_fit_warnings(fit)]
    return prepared


def _model(source: Source | None) -> str:
    return source.settings.changed({}).peek(source.framework.MODEL_KEY) if source else ""


def _as_logged(inputs: Inputs, log: Log) -> Inputs:
    """Return `inputs` with the setup and lengths of the logged run, in place of those the user asks about."""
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
    """Describe each stage with much logged time that the cost model cannot explain, largest first."""
    step_s, rows = fit["step_s"], sorted(fit["diagnosis"], key=lambda row: -row["unexplained_s"])
    return [
        f"{row['stage'].capitalize()}: {row['logged_s']:.1f} s, {row['logged_s'] / step_s:.0%} of the step, where "
        f"{row['expected_s']:.1f} s are expected. {row['unexplained_s']:.1f} s are taken to stay in every setup. "
        f"Usual causes: {_CAUSES.get(row['stage'], _SLOW_TRAINER)}."
        for row in rows
        if row["unexplained_s"] >= _FINDING_SHARE * step_s
    ]


def _poor_fit_warnings(fit: dict[str, Any]) -> list[str]:
    """Return a warning about fitted stages whose logged and expected times differ by over `MOST_FACTOR`.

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
    named = [f"{name} {ratio:.2g}" for name, ratio in ratios.items() if max(ratio, 1 / ratio) > MOST_FACTOR]
    return [
        f"logged over expected time is beyond a factor of {MOST_FACTOR:g} ({', '.join(named)}), which the fit cannot "
        "explain; check --gpu, --gpus and the model"
    ] * bool(named)
