"""The Python API's local sweep backend, which starts worker processes only if they would save time."""

from collections import deque
from collections.abc import Generator, Sequence
from contextlib import suppress
from math import ceil
from numbers import Integral
from time import process_time
from typing import Final

from libra.core.errors import UserError
from libra.job.policies.snapshots import CapturedPolicies
from sim.sweeps.execute import Backend, CellResult, LocalProcesses, Output, run_cell
from sim.sweeps.grid import Cell
from sim.sweeps.isolation import with_snapshots
from sim.sweeps.workers.processes import has_fork_server, usable_cores

# CPU times on an AMD EPYC.
_FIRST_START_S: Final = 2.5
"""The time until the first workers of a process simulate at full speed. Most of it goes into imports."""
_START_S: Final = 0.7
"""The same for later workers, which only fill their caches."""
_LEAST_TRAJECTORY_S: Final = 300e-6
"""The time to simulate a trajectory of one turn."""


class WorkersWhenWorthwhile:
    """A sweep backend that runs in this process, and switches to all cores once that repays the workers' startup.

    The time of a simulation is guessed from the job's size, and then measured. Simulations stay in this process
    if a policy cannot be copied to a worker.
    """

    def __init__(self) -> None:
        self._forgone_s = 0.0  # What workers would have saved on earlier batches, as in a search's rounds.
        self._trajectory_s = _LEAST_TRAJECTORY_S
        self._has_simulated = False  # The first simulation also fills this process's caches.

    def map(self, output: Output, cells: Sequence[Cell]) -> Generator[CellResult, None, None]:
        """Run the simulations, and yield the results as they complete."""
        left = deque(with_snapshots(cells))
        cores = usable_cores()
        if cores == 1 or len(left) < 2 or not _can_be_copied(left):
            yield from LocalProcesses(1).map(output, left)
            return
        size = _num_trajectories(left[0])
        cell_s, spent_s, num_done = size * self._trajectory_s, 0.0, 0
        while left and not self._repays(_saved_s(len(left), cores, cell_s)):
            began_s = process_time() + (0.0 if self._has_simulated else _START_S)
            result = run_cell(output, left.popleft())
            spent_s, num_done = spent_s + max(0.0, process_time() - began_s), num_done + 1
            cell_s, self._has_simulated = spent_s / num_done, True
            if size:
                self._trajectory_s = cell_s / size
            yield result
        self._forgone_s += max(0.0, _saved_s(num_done, cores, cell_s) - _START_S)
        try:
            yield from LocalProcesses(cores).map(output, left)
        except OSError:
            # Workers cannot start here, as without /dev/shm. A simulation's errors are not raised.
            yield from LocalProcesses(1).map(output, left)

    def _repays(self, saved_s: float) -> bool:
        return saved_s > _START_S and (has_fork_server() or saved_s + self._forgone_s > _FIRST_START_S)


def _saved_s(num_cells: int, cores: int, cell_s: float) -> float:
    return (num_cells - ceil(num_cells / cores)) * cell_s


def _num_trajectories(cell: Cell) -> int:
    """Return how many trajectories a simulation trains on, or 0 if the job does not say."""
    with suppress(UserError):  # The simulation reports it.
        experiment = cell.resolve().experiment
        return experiment.total_steps * experiment.batch_size if experiment.training else 0
    return 0


def _can_be_copied(cells: Sequence[Cell]) -> bool:
    """Return whether all user-defined policies can be copied to a worker without rerunning the user's script.

    The result is False if a policy has a torch model, since a copy for each core may not fit in memory.
    """
    carried = {id(cell.document.policies): cell.document.policies for cell in cells}
    own = [each for each in carried.values() if isinstance(each, CapturedPolicies)]
    return all(not each.snapshot.model and each.copies() for each in own)


def num_jobs(jobs: int | None) -> int:
    """Validate `jobs`, and return it, or 0 for the backend's default."""
    if jobs is None:
        return 0
    if not isinstance(jobs, Integral) or jobs < 1:
        raise UserError(f"jobs={jobs!r}: must be at least 1, as a whole number")
    return int(jobs)


def local_backend(jobs: int) -> Backend:
    """Return a local sweep backend with `jobs` processes. If `jobs` is 0, it uses all cores once that saves time."""
    return LocalProcesses(jobs) if jobs else WorkersWhenWorthwhile()
