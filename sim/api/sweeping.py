"""Execution of a sweep's simulations, shared by `sim.sweep` and the `sweep` command."""

import sys
from collections.abc import Sequence
from dataclasses import replace

from libra.core.errors import UserError
from sim.results.progress import progress_bar
from sim.sweeps.execute import Backend, CellResult, Output, SweepOutcome, is_finished, run_cells
from sim.sweeps.grid import Cell
from sim.sweeps.incremental import write_jobs


def run_sweep(
    output: Output,
    cells: Sequence[Cell],
    backend: Backend,
    *,
    prints_failures: bool = False,
    estimate_option: str = "",
) -> tuple[SweepOutcome, list[CellResult]]:
    """Run or queue a sweep's simulations, and return the outcome counts and the failed results.

    Args:
        estimate_option: The name of the user's option for stopping early. If given, each variant's first seed prints
            the job's estimated duration as soon as it is known, and mentions this option.

    Raises:
        UserError: If every simulation failed.
    """
    failed: list[CellResult] = []

    def note(result: CellResult) -> None:
        if result.error:
            failed.append(result)
            bar.set_postfix(failed=len(failed), refresh=False)
            if prints_failures:
                bar.write(f"failed: {result.name}: {result.error}", file=sys.stderr)
        bar.update()

    if estimate_option and cells:
        output = replace(output, estimates=(cells[0].seed, estimate_option))
    write_jobs(output.directory, cells)
    num_finished = sum(is_finished(output.directory, cell.name) for cell in cells)
    with progress_bar("cell", total=len(cells), initial=num_finished) as bar:
        outcome = run_cells(output, cells, backend, note)
    if failed and outcome.num_failed == outcome.num_cells:
        raise every_cell_failed(failed)
    return outcome, failed


def every_cell_failed(failed: Sequence[CellResult]) -> UserError:
    """Return the error to raise when every simulation of a sweep has failed."""
    return UserError(f"every cell failed; the first: {failed[0].error}")
