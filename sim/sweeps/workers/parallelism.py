"""The argument `jobs` of the Python calls."""

from numbers import Integral

from libra.core.errors import UserError
from sim.sweeps.execute import Backend, LocalProcesses
from sim.sweeps.workers.when_worthwhile import WorkersWhenWorthwhile


def num_jobs(jobs: int | None) -> int:
    """Validate `jobs`, and return it, or 0 for the backend's default."""
    if jobs is None:
        return 0
    if not isinstance(jobs, Integral) or jobs < 1:
        raise UserError(f"jobs={jobs!r}: must be at least 1, as a whole number")
    return int(jobs)


def local_backend(jobs: int) -> Backend:
    """Return the backend for all of one call's simulations on this machine. With 0, it may use every core."""
    return LocalProcesses(jobs) if jobs else WorkersWhenWorthwhile()
