"""The entry point of one Slurm array task, which runs its part of a sweep's simulations.

Usage: `python -m sim.sweeps.workers.element FOLDER`. It reads the simulations as submitted, because the
config file may be edited while the job is queued. Results go to the sweep's directory, so the submitting
process is not needed. Exit status 0 means that every simulation has a result, even if that is a failure.
"""

import os
import pickle
import sys
from collections.abc import Sequence
from pathlib import Path

from libra.core.errors import UserError
from libra.system import atomic
from sim.sweeps.execute import CellResult, LocalProcesses, Output, run_cells
from sim.sweeps.grid import Cell
from sim.sweeps.identity import Inputs


def write_share(folder: Path, index: int, output: Output, inputs: Inputs, cells: Sequence[Cell]) -> None:
    """Write the files that assign these simulations to Slurm array task `index`."""
    atomic.write_file(folder / f"{index}.pickle", pickle.dumps((output, inputs, cells)), private=True)
    (folder / f"{index}.cells").write_text("".join(f"{cell.name}\n" for cell in cells), encoding="utf-8")


def cell_names(folder: Path, index: int) -> list[str]:
    """Return the names of the simulations assigned to an array task, or [] if their list was removed."""
    try:
        return (folder / f"{index}.cells").read_text(encoding="utf-8").split()
    except FileNotFoundError:
        return []


def run_share(folder: Path, index: int) -> None:
    """Run the unfinished simulations assigned to Slurm array task `index`.

    Raises `UserError` if the code or input files changed after submission.
    """
    path = folder / f"{index}.pickle"
    try:
        output, inputs, cells = pickle.loads(path.read_bytes())
        inputs.check_unchanged(cells)  # The code hash in `inputs` doubles as the pickle's format version.
    except (ImportError, AttributeError) as error:
        raise UserError(
            f"{path}: was submitted by another version of Libra ({error}); start the sweep again"
        ) from error
    run_cells(output, cells, LocalProcesses(1), _log)


def _log(result: CellResult) -> None:
    sys.stderr.write(f"{result.name}: {result.error or 'done'}\n")


if __name__ == "__main__":
    try:
        run_share(Path(sys.argv[1]), int(os.environ["SLURM_ARRAY_TASK_ID"]))
    except UserError as error:
        sys.exit(f"error: {error}")
