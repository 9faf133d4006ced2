"""The object that `sim.sweep` returns, which combines a sweep's results with its Slurm job."""

import os
from typing import Self

from libra.core.errors import worded_for_python
from libra.results.arguments import folder_of
from libra.system.slurm.pending import PendingReasons
from libra.system.slurm.waiting import wait_while
from sim.api.sweeping import every_cell_failed
from sim.api.warnings import warn_of_sweep
from sim.results.sweep import SweepResult
from sim.sweeps.workers.slurm_array import cancel_arrays, failures_of_arrays, live_elements, report_pending


class SweepJob(SweepResult):
    """The results of a sweep, with methods to monitor, wait for or cancel its Slurm job.

    The tables contain the simulations that had finished when the object was created or `wait` last returned.
    """

    @property
    def status(self) -> str:
        """The sweep's state: `queued` or `running` on Slurm, `done`, or `incomplete`.

        A sweep is incomplete if some of its simulations failed or never ran.
        """
        if states := {each.state for each in live_elements(self.directory)}:
            return "queued" if states == {"PENDING"} else "running"
        statuses = SweepResult(self.directory).frame["status"]
        return "incomplete" if statuses.isin(["failed", "missing"]).any() else "done"

    @worded_for_python()
    def wait(self, timeout_s: float | None = None) -> Self:
        """Block until the sweep's Slurm job ends, reload the results and return this object.

        This reports why array tasks are pending, and warns about failed or cancelled simulations. An
        interrupt leaves the job running.

        Args:
            timeout_s: The maximum time to wait, or None for no limit.

        Raises:
            TimeoutError: If the job is still queued or running after `timeout_s`.
            UserError: If no simulation finished, or the job can never start.
        """
        directory, pending = self.directory, PendingReasons()

        def is_active() -> bool:
            report_pending(live := live_elements(directory), pending)
            return bool(live)

        wait_while(is_active, timeout_s, str(directory), f"sim.reopen({str(directory)!r})")
        failed = failures_of_arrays(directory)
        vars(self).clear()  # Discard values cached from the partial results.
        SweepResult.__init__(self, directory)
        if failed and not self.runs({}):
            raise every_cell_failed(failed)
        warn_of_sweep(self, failed)
        return self

    def cancel(self) -> None:
        """Cancel the sweep's Slurm job, keeping the finished simulations.

        Repeat the original `sweep` call to run the rest.
        """
        cancel_arrays(live_elements(self.directory))


def reopen(directory: str | os.PathLike[str]) -> SweepJob:
    """Open an existing sweep, and return the same kind of object as `sweep`.

    Args:
        directory: The sweep's folder.

    Raises:
        UserError: If the folder does not contain a sweep.
    """
    return SweepJob(folder_of("directory", directory).expanduser())
