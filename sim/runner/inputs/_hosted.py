"""What a run says of the verl job that it plays. Other runs do not load the reader of verl's settings."""

from libra.config.resolve import Resolved
from libra.workloads.parquet import RunWorkload


def hosted_notes(resolved: Resolved) -> list[str]:
    """Return what is assumed of the recorded job."""
    if not isinstance(resolved.experiment.workload, RunWorkload):
        return []
    from libra._frameworks import hosted_experiment

    return hosted_experiment.hosted_notes(resolved)


def hosted_warnings(resolved: Resolved) -> list[str]:
    """Return where the simulated job differs from the recorded one."""
    if not isinstance(resolved.experiment.workload, RunWorkload):
        return []
    from libra._frameworks import hosted_experiment

    return hosted_experiment.hosted_warnings(resolved)
