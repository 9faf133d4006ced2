"""Matching of a training log to the job config that produced it.

This prevents calibrating the logged times against a config that has since changed.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import pairwise
from statistics import mean
from typing import Final

from libra.core.errors import UserError
from libra.frameworks.files import read_text
from libra.frameworks.job import Job
from libra.frameworks.settings import Settings
from sim.advice.readers.logs import Log
from sim.advice.readers.shell import ORIGIN_MARK
from sim.advice.readers.source import Source, simulated_job

_FACTS: Final = ("zero_stage", "vllm_server_gpus", "logging_steps")
"""`--set` keys that supply facts from outside the job's file, rather than changing the job."""
_BEFORE_ADVICE: Final = "may be older than this advised file (if it is not, remove the line `Written by`)"


def logged_job(
    source: Source, log: Log, sets: Mapping[str, str], reopen: Callable[..., Source | None]
) -> Source | None:
    """Return the job config that produced a training log, or None if no config matches the log.

    The config comes from the log if possible, and otherwise from the user's file without its `--set` overrides. If
    that config predicts the same times as `source`, the result is `source` itself. Any difference, or the lack of a
    match, is reported in `source.warnings`.
    """

    def opened(sets: Mapping[str, str], command: str = "") -> Source | None:
        try:
            return reopen(log.path if log.dump else source.path, sets, command=command)
        except UserError:
            return None

    if log.dump and log.dump.framework is source.framework:
        logged = opened({}) if _differs(source, Settings("", log.dump.entries), log) else source
        return logged or _unmatched(source, log, "has another configuration, which cannot be read")
    facts = {name: value for name, value in sets.items() if name in _FACTS}
    logged = opened(facts, log.command) if log.command else None
    if log.dump or (logged and logged.framework is not source.framework):
        return _unmatched(source, log, "is of another framework")
    # A file that the command references may have changed since.
    source.is_presumed = logged is None or len(logged.files) > 1
    if logged is None:
        if not source.is_log and ORIGIN_MARK in read_text(source.path):
            return _unmatched(source, log, _BEFORE_ADVICE)
        # Keep only the `--set` values without which the file cannot be read.
        for name in [each for each in sets if each not in facts]:
            fewer = {key: value for key, value in sets.items() if key != name}
            sets = fewer if opened(fewer) else sets
        logged = next(
            (each for each in (opened(sets), source) if each and not _mismatch_reason(each, log)), None
        )
        if logged is None:
            return _unmatched(source, log, _mismatch_reason(source, log))
    return logged if _differs(source, logged.settings, log) else source


def _unmatched(source: Source, log: Log, why: str) -> None:
    source.warnings.append(f"{log.path} {why}, so it calibrates nothing; give the script that wrote it")


def _mismatch_reason(source: Source, log: Log) -> str:
    """Return why the job cannot have produced the log, or "" if it could have."""
    job = source.framework.read(source.settings.changed({}))
    if log.profile not in ("", source.framework.DIALECT.profile):
        return "is of another framework"
    if log.critic_s and not job.critic:
        return "has a critic, and the job none"
    if job.turns.most != 1 or (log.turns or 1) > 1 or job.max_in_flight:
        return ""
    if log.trajectories and abs(log.trajectories / job.batch_size - 1) > 0.1:
        return f"has about {log.trajectories:,.0f} trajectories a step, and the job {job.batch_size:,}"
    longest = log.longest_tokens or log.response_tokens or 0
    is_cut = log.longest_tokens and (log.truncated_share or 0.0) * job.batch_size > 2
    if longest > job.max_new_tokens or (is_cut and longest <= job.max_new_tokens / 2):
        return f"has responses of {longest:,.0f} tokens, and the job a limit of {job.max_new_tokens:,}"
    # If unset, try TRL's default and an interval of 1.
    given = source.settings.changed({}).peek("--logging_steps")
    return _batch_mismatch(job, log, given or "1") and _batch_mismatch(job, log, given or "10")


def _batch_mismatch(job: Job, log: Log, interval: str) -> str:
    """Return a message if TRL's logged token counts contradict the job's batch size, or else "".

    Args:
        interval: The number of optimizer updates between log lines.
    """
    seen = [step["seen_tokens"] for step in log.steps if "seen_tokens" in step]
    if not (seen[1:] and interval.isdecimal() and log.profile and log.step_s and log.response_tokens):
        return ""
    batches = max(1.0, int(interval) / (job.mini_batches * job.epochs))
    each = mean(max(0.0, b - a) for a, b in pairwise(seen)) / batches / job.batch_size
    if 0.8 * log.response_tokens <= each <= log.response_tokens + job.max_model_len - job.max_new_tokens:
        return ""
    return f"counts {each:,.0f} tokens for each sample of this job (--set logging_steps or max_prompt_length)"


def _differs(source: Source, logged: Settings, log: Log) -> bool:
    """Return whether the job's settings differ from the `logged` ones in a way that affects step time.

    Each such difference is added to `source.warnings`.
    """
    source.framework.read(own := source.settings.changed({}))
    job, found = _comparable_job(source, own), list[str]()
    for key, text in own.differences(logged).items():
        if log.dump and key not in own:  # The log supplies the defaults, which would hide a removed setting.
            usual = replace(own.release, base={k: each for k, each in own.release.base.items() if k != key})
            if key in own.asked and job != _comparable_job(source, replace(own, release=usual)):
                source.warnings.append(f"{key} is not set here, so it is {text} as in {log.path} (--set)")
        elif ("." in key or not log.dump) and job != _comparable_job(source, own.changed({key: text})):
            found.append(f"{key} is {_shown(own, key)} here, and was {_shown(logged, key)} in {log.path}")
    source.warnings += found
    return bool(found)


def _comparable_job(source: Source, settings: Settings) -> object:
    job = simulated_job(source.framework, settings)
    return job and replace(job, total_steps=0, assumptions=(), fixed=frozenset())


def _shown(settings: Settings, key: str) -> str:
    return settings.peek(key) or ("given" if settings.is_on(key) else "not set")
