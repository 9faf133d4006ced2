"""Selects the backend (local, Slurm or Ray) that runs the simulations of a sweep or search."""

import sys

from libra.config.document import apply_overrides
from libra.config.reading.tree import Document
from libra.config.validate import validate
from libra.job.sources.arguments import ChosenBackend
from libra.record.host import cpu_count
from libra.system.progress_bar import Bar
from libra.system.slurm.config import SlurmConfig
from sim.sweeps.execute import Backend, LocalProcesses
from sim.sweeps.identity import Inputs
from sim.sweeps.workers.ray_tasks import RayTasks
from sim.sweeps.workers.slurm_array import SlurmArray


def open_backend(
    chosen: ChosenBackend, jobs: int, document: Document, inputs: Inputs, *, follows: bool = True
) -> Backend:
    """Create the local, Slurm or Ray backend for a sweep, raising `UserError` if it is unavailable.

    Args:
        jobs: The parallelism, or 0 for the backend's default.
        follows: If False, Slurm only submits the work and does not wait.
    """
    if chosen.kind == "slurm":
        # Copy it, so that the exported training configs keep the original Slurm settings, which request GPUs.
        document = document.copy()
        apply_overrides(document, chosen.overrides, "backend=")
        site = validate(SlurmConfig, document.tree.get("slurm") or {}, document, ("slurm",))
        return SlurmArray(site, jobs, inputs, lambda line: Bar.write(line, file=sys.stderr), follows=follows)
    if chosen.kind == "ray":
        return RayTasks(chosen.address, jobs, inputs)
    return LocalProcesses(jobs or cpu_count())
