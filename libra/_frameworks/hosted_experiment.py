"""Construction of the experiment config that simulates a recorded verl job, and its caveats."""

from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from libra._frameworks import verl
from libra._frameworks.hosted import POLL_S, HostedJob, by_key_path, stored_job
from libra._frameworks.hosted_steps import Steps, steps_of
from libra._frameworks.job import Job
from libra.config._reading.short_keys import is_record
from libra.config.resolved import Resolved
from libra.core.errors import UserError
from libra.workloads.parquet import RunWorkload
from libra.workloads.recorded import record_folder

_COMMON_UNMODELLED: Final = ("validation", "checkpoints", "kernel, sharding")
"""Unmodelled features that nearly every job uses, so they get a note instead of a warning."""


def settings_of(hosted: HostedJob, record: Path) -> dict[str, Any]:
    """Return the Libra experiment settings that simulate a recorded verl job, by dotted key.

    Raises:
        UserError: If the record is unusable, or no cost model can be built for the job.
    """
    steps = steps_of(record)
    try:
        job = as_it_ran(hosted.job(), steps)
        # Size the micro-batches from the first step, so that costs fitted early in a job stay valid for all
        # of it.
        tree = hosted.pricing(job, float(steps.mean_tokens[0])).experiment(job)
    except UserError as error:
        raise UserError(error, place=record) from None
    if job.filters and not job.deployment.mode.staleness:
        tree["policies"]["admission"] = {
            "kind": "verl_refill",
            "kept_groups": job.batch_size // job.n_samples,
        }
    return by_key_path(tree) | {"sim.host": "verl", "sim.metrics_period_s": POLL_S * hosted.has_counters}


def as_it_ran(job: Job, steps: Steps) -> Job:
    """Return the job with its sequence length limit raised to cover the longest recorded sequence.

    If the job filters out groups, its generated batch size and concurrency limit also come from the record.
    """
    # An agent's last turn may start just below the limit, and verl truncates it only afterwards.
    job = replace(job, max_model_len=max(job.max_model_len, steps.longest_tokens + 1))
    if not job.filters:
        return job
    # Groups that verl filtered out take as much engine time as the others.
    generated = max(job.batch_size, int(steps.sizes.mean()) // job.n_samples * job.n_samples)
    return replace(job, generated=generated, max_in_flight=steps.most_in_flight)


def played_job(resolved: Resolved) -> tuple[HostedJob, Path] | None:
    """Return the recorded verl job that an experiment simulates and its record directory, or None.

    Raises:
        UserError: If the record cannot be read.
    """
    workload = resolved.experiment.workload
    if not isinstance(workload, RunWorkload) or resolved.tree().get("sim", {}).get("host") != "verl":
        return None
    path = resolved.workload_folder / workload.path
    hosted = stored_job(record_folder(path)) if is_record(path) else None
    return (hosted, record_folder(path)) if isinstance(hosted, HostedJob) else None


def hosted_notes(resolved: Resolved) -> list[str]:
    """Return notes on the assumptions made in simulating a recorded verl job.

    For a synchronous job with an uncalibrated cost model, one note gives the recorded step time.
    """
    if (played := played_job(resolved)) is None:
        return []
    hosted, record = played
    job = hosted.job()
    notes = list(job.assumptions)
    if usual := [each for each in _unmodelled_features(hosted) if each.startswith(_COMMON_UNMODELLED)]:
        notes.append(f"not modelled: {'; '.join(usual)}")
    if any(each and each.model not in ("", job.model) for each in (job.critic, job.reward_model)):
        notes.append("the critic and the reward model are modelled with the policy's shape")
    if job.deployment.engines.dp > 1 and hosted.hardware and hosted.model:
        notes += hosted.pricing(job).layout_assumptions()
    steps_s = steps_of(record).steps_s
    if len(steps_s) and job.deployment.mode.staleness == 0 and not resolved.experiment.cost.fitted_sizes:
        notes.append(
            f"the costs are estimates; the recorded steps took {steps_s.mean():,.1f} s, "
            "to which `calibrate --run` fits them"
        )
    return notes


def hosted_warnings(resolved: Resolved) -> list[str]:
    """Return warnings about how the simulation differs from the recorded verl job."""
    if (played := played_job(resolved)) is None:
        return []
    job = played[0].job()
    unusual = [each for each in _unmodelled_features(played[0]) if not each.startswith(_COMMON_UNMODELLED)]
    if job.drafts_by_mtp and not resolved.experiment.model.has_mtp_head:
        unusual.append("speculative decoding (the model's shape has no MTP head)")
    warnings = [f"the recorded job has what is not modelled: {'; '.join(unusual)}"] if unusual else []
    if job.filters:
        warnings.append(
            f"the recorded job filters groups, so a step generates {resolved.experiment.batch_size:,} rollouts and "
            f"pays for training on {job.batch_size:,}; throughputs count all that are generated"
        )
    return warnings


def _unmodelled_features(hosted: HostedJob) -> list[str]:
    settings = hosted.settings()
    verl.read(settings)  # Only the settings that the parser leaves unread can be unmodelled.
    return settings.matching(verl.NOT_MODELLED)
