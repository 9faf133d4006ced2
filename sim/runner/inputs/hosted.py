"""Notes and warnings for simulating a recorded verl job.

The verl config reader is imported lazily, so other runs do not load it.
"""

from libra.job.resolved import Resolved
from libra.workloads.parquet import RunWorkload


def hosted_notes(resolved: Resolved) -> list[str]:
    """Return the assumptions made in simulating a recorded verl job, if any."""
    if not isinstance(resolved.experiment.workload, RunWorkload):
        return []
    from libra.frameworks import hosted_caveats

    return hosted_caveats.hosted_notes(resolved)


def hosted_warnings(resolved: Resolved) -> list[str]:
    """Return a warning for each difference between the simulated job and the recorded verl job."""
    if not isinstance(resolved.experiment.workload, RunWorkload):
        return []
    from libra.frameworks import hosted_caveats

    return hosted_caveats.hosted_warnings(resolved)
