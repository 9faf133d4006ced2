"""Shortens a job to its first steps, to estimate the speed of the whole job."""

from typing import Any

from libra.job.resolved import Resolved


def first_steps(job: Resolved, num_steps: int) -> dict[str, Any]:
    """Return the config overrides that end a job after `num_steps` train steps.

    Unless that is the job's own last step, rollout keeps starting groups. Otherwise the replicas would run empty
    in the last simulated steps, which the job itself does only at its end.
    """
    settings: dict[str, Any] = {"total_steps": num_steps}
    admission = job.policies["admission"].config
    if num_steps != job.experiment.total_steps and hasattr(admission, "beyond_last_step"):
        settings["policies.admission.beyond_last_step"] = True
    return settings
