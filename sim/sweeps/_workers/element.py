"""One element of a sweep's job array: `python -m sim.sweeps._workers.element FOLDER` runs its share of the cells.

It reads them as they were submitted, not from the experiment file, which may be edited while the job waits. Results
go to the sweep's directory, so it needs no submitter. Status 0 means that each cell has a result, good or bad.
"""

import os
import pickle
import sys
from collections.abc import Sequence
from pathlib import Path

from libra.core.errors import UserError
from sim.sweeps.execute import CellResult, LocalProcesses, Output, run_cells
from sim.sweeps.grid import Cell
from sim.sweeps.inputs import Inputs


def write_share(folder: Path, index: int, output: Output, inputs: Inputs, cells: Sequence[Cell]) -> None:
    """Store what element `index` is to do."""
    (folder / f"{index}.pickle").write_bytes(pickle.dumps((output, inputs, cells)))
    (folder / f"{index}.cells").write_text("".join(f"{cell.name}\n" for cell in cells), encoding="utf-8")


def cell_names(folder: Path, index: int) -> list[str]:
    """Of the element's share; none where its folder was removed."""
    try:
        return (folder / f"{index}.cells").read_text(encoding="utf-8").split()
    except FileNotFoundError:
        return []


def run_share(folder: Path, index: int) -> None:
    """Run the cells of the share that are not finished. Raises UserError."""
    path = folder / f"{index}.pickle"
    try:
        output, inputs, cells = pickle.loads(path.read_bytes())
        inputs.check_unchanged(cells)  # the code's hash among the inputs is this file's version
    except (ImportError, AttributeError) as error:
        raise UserError(
            f"{path}: was submitted by another version of Libra ({error}); "
            "start the sweep again with --allow-code-change"
        ) from error
    run_cells(output, cells, LocalProcesses(1), _log)


def _log(result: CellResult) -> None:
    sys.stderr.write(f"{result.name}: {result.error or 'done'}\n")


if __name__ == "__main__":
    try:
        run_share(Path(sys.argv[1]), int(os.environ["SLURM_ARRAY_TASK_ID"]))
    except UserError as error:
        sys.exit(f"error: {error}")
