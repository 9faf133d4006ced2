"""A sweep: every cell as a row, arms against the baseline, their causes, plots over cells, and the report."""

from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from sim.results._data.sweep_files import (
    read_sweep_file,
)
from sim.results._naming import Arm
from sim.results._report_folder import report_folder
from sim.results._shown_sweep import ShownSweep
from sim.results.report.build import report_of
from sim.results.run import RunResult


class SweepResult(ShownSweep[RunResult]):
    """A sweep directory, finished or not. Opening raises UserError for a directory that is no sweep.

    A method takes an arm as its name, its policy's class, or a mapping of axes to points. Wrong arguments raise
    UserError.
    """

    def _open_run(self, folder: Path) -> RunResult:
        return RunResult(folder)

    def report(self, out: str | Path | None = None, *, point: Arm | None = None) -> Path:
        """Write `report.html` with its figures, tables and traces, and return its path.

        out: by default the result's folder, or `runs/NAME-report` if it has none of its own.
        point: the arm to explain, as in `details`.
        """
        own = self.directory if read_sweep_file(self.directory) == self.file else None
        return report_of(self._about(point), self.directory, report_folder(out, own, self.name))

    def __repr__(self) -> str:
        return f"SweepResult({str(self.directory)!r})"

    if not TYPE_CHECKING:  # Type checkers would otherwise accept every name.

        def __getattr__(self, name: str) -> NoReturn:
            if name.startswith("_") or hasattr(type(self), name) or not hasattr(RunResult, name):
                return object.__getattribute__(self, name)  # raises Python's own error
            raise AttributeError(f"{name} belongs to one run of a sweep; use .run(ARM, SEED).{name}")
