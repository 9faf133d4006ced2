"""A sweep as Python sees it: its results, and a handle on its Slurm job while that is queued or running."""

import os
from typing import Self

from libra.core.errors import worded_for_python
from libra.record.results._arguments import folder_of
from libra.system.slurm._pending import PendingReasons
from libra.system.slurm._waiting import wait_while
from sim._calls.sweeping import every_cell_failed
from sim._calls.warnings import warn_of_sweep
from sim.results.sweep import SweepResult
from sim.sweeps._workers.slurm_array import cancel_arrays, failures_of_arrays, live_elements, report_pending


class SweepJob(SweepResult):
    """A sweep, finished or not. Its tables hold the cells that were finished when it was opened or waited for."""

    @property
    def status(self) -> str:
        """`queued` or `running` on Slurm, `done`, or `incomplete` if cells failed or never ran."""
        if states := {each.state for each in live_elements(self.directory)}:
            return "queued" if states == {"PENDING"} else "running"
        statuses = SweepResult(self.directory).frame["status"]
        return "incomplete" if statuses.isin(["failed", "missing"]).any() else "done"

    @worded_for_python()
    def wait(self, timeout_s: float | None = None) -> Self:
        """Wait until its job has ended, read the cells, and return the sweep. An interrupt leaves the job running.

        Says why elements are pending, and warns of cells that failed or were cancelled. Raises TimeoutError, and
        UserError if no cell has finished or the job can never start.
        """
        directory, pending = self.directory, PendingReasons()

        def is_active() -> bool:
            report_pending(live := live_elements(directory), pending)
            return bool(live)

        wait_while(is_active, timeout_s, str(directory), f"sim.reopen({str(directory)!r})")
        failed = failures_of_arrays(directory)
        vars(self).clear()  # what was computed from fewer cells
        SweepResult.__init__(self, directory)
        if failed and not self.runs({}):
            raise every_cell_failed(failed)
        warn_of_sweep(self, failed)
        return self

    def cancel(self) -> None:
        """Cancel its Slurm job. Finished cells stay, and the call that began the sweep completes it."""
        cancel_arrays(live_elements(self.directory))


def reopen(directory: str | os.PathLike[str]) -> SweepJob:
    """Return the sweep in a folder, as `sweep` did. Raises UserError."""
    return SweepJob(folder_of("directory", directory).expanduser())
