"""The cells of one sweep, for `sim.sweep` and the verb `sweep`."""

from collections.abc import Callable, Sequence

from libra.core.errors import UserError
from sim.sweeps._jobs import write_jobs
from sim.sweeps.execute import Backend, CellResult, Output, SweepOutcome, run_cells
from sim.sweeps.grid import Cell


def run_sweep(
    output: Output,
    cells: Sequence[Cell],
    backend: Backend,
    on_result: Callable[[CellResult], None] = lambda _: None,
) -> tuple[SweepOutcome, list[CellResult]]:
    """Run or queue the cells, and return the counts and the cells that failed. Raises UserError if all did."""
    failed: list[CellResult] = []

    def note(result: CellResult) -> None:
        if result.error:
            failed.append(result)
        on_result(result)

    write_jobs(output.directory, cells)
    outcome = run_cells(output, cells, backend, note)
    if failed and outcome.num_failed == outcome.num_cells:
        raise every_cell_failed(failed)
    return outcome, failed


def every_cell_failed(failed: Sequence[CellResult]) -> UserError:
    """Return the error for a sweep without a finished cell."""
    return UserError(f"every cell failed; the first: {failed[0].error}")
