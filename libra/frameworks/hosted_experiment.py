"""Construction of the experiment config that simulates a recorded verl job."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from libra.core.errors import UserError
from libra.frameworks.hosted import POLL_S, HostedJob, Steps, by_key_path, steps_of
from libra.frameworks.job import Job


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
        tree = hosted.cost_model(job, float(steps.mean_tokens[0])).experiment(job)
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
