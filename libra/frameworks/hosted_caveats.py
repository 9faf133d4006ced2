"""Notes and warnings on how the simulation of a recorded verl job differs from that job."""

from pathlib import Path
from typing import Final

from libra.config.reading.short_keys import is_record
from libra.core.findings import Finding
from libra.frameworks import verl
from libra.frameworks.hosted import HostedJob, steps_of, stored_job
from libra.frameworks.unmodelled import Topic, topic_of
from libra.job.resolved import Resolved
from libra.workloads.parquet import RunWorkload
from libra.workloads.recorded import record_folder

_COMMON_UNMODELLED: Final = (Topic.VALIDATION, Topic.CHECKPOINTS, Topic.LOADING_OPTIONS)
"""Unmodelled features that nearly every job uses, so they get a note instead of a warning."""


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


def hosted_notes(resolved: Resolved) -> list[Finding]:
    """Return notes on the assumptions made in simulating a recorded verl job.

    For a synchronous job with an uncalibrated cost model, one note gives the recorded step time.
    """
    if (played := played_job(resolved)) is None:
        return []
    hosted, record = played
    job = hosted.job()
    notes = list(job.assumptions)
    if usual := [each for each in _unmodelled_features(hosted) if topic_of(each) in _COMMON_UNMODELLED]:
        notes.append(f"not modelled: {'; '.join(usual)}")
    if any(each and each.model not in ("", job.model) for each in (job.critic, job.reward_model)):
        notes.append("the critic and the reward model are modelled with the policy's shape")
    if job.deployment.engines.dp > 1 and hosted.hardware and hosted.model:
        notes += hosted.cost_model(job).layout_assumptions()
    steps_s = steps_of(record).steps_s
    if len(steps_s) and job.deployment.mode.staleness == 0 and not resolved.experiment.cost.fitted_sizes:
        notes.append(
            f"the costs are estimates; the recorded steps took {steps_s.mean():,.1f} s, "
            "to which `calibrate --run` fits them"
        )
    return [Finding.note("recorded_job", each) for each in notes]


def hosted_warnings(resolved: Resolved) -> list[Finding]:
    """Return warnings about how the simulation differs from the recorded verl job."""
    if (played := played_job(resolved)) is None:
        return []
    job = played[0].job()
    unusual = [each for each in _unmodelled_features(played[0]) if topic_of(each) not in _COMMON_UNMODELLED]
    if job.drafts_by_mtp and not resolved.experiment.model.has_mtp_head:
        unusual.append(Topic.SPECULATIVE_DECODING.finding("the model's shape has no MTP head"))
    warnings = [f"the recorded job has what is not modelled: {'; '.join(unusual)}"] if unusual else []
    if job.filters:
        warnings.append(
            f"the recorded job filters groups, so a step generates {resolved.experiment.batch_size:,} rollouts and "
            f"pays for training on {job.batch_size:,}; throughputs count all that are generated"
        )
    return [Finding.warning("recorded_job", each) for each in warnings]


def _unmodelled_features(hosted: HostedJob) -> list[Finding]:
    settings = hosted.settings()
    verl.read(settings)  # Only the settings that the parser leaves unread can be unmodelled.
    return settings.matching(verl.NOT_MODELLED)
