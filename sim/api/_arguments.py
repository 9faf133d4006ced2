"""Checks of the arguments that several calls share."""

from numbers import Integral
from typing import get_args

from libra.config._sources.backends import ChosenBackend
from libra.core.errors import UserError
from libra.record.writer import Level

BACKENDS = ("local", "slurm", "ray")


def check_level(record: str) -> None:
    """Raise UserError unless `record` is a valid recording level."""
    if record not in get_args(Level):
        raise UserError(f"record={record!r}: must be one of {', '.join(get_args(Level))}")


def num_jobs(jobs: int | None, backend: ChosenBackend) -> int:
    """Validate `jobs` and return the number of simulations to run in parallel.

    If `jobs` is None, return 1 locally, and 0 on Slurm or Ray to select that backend's default.
    """
    if jobs is None:
        return 1 if backend.kind == "local" else 0
    if not isinstance(jobs, Integral) or jobs < 1:
        raise UserError(f"jobs={jobs!r}: must be at least 1, as a whole number")
    return int(jobs)
