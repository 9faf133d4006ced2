"""The result of a sweep, with its metrics, baseline comparisons, plots and report."""

from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from sim.results.data.sweep_files import is_sweep, read_sweep_file, result_folder
from sim.results.labels import Arm
from sim.results.report_folder import report_folder
from sim.results.run import RunResult
from sim.results.shown_sweep import ShownSweep


class SweepResult(ShownSweep[RunResult]):
    """The results of a finished or partial sweep, loaded from its directory.

    Methods accept an arm (a variant of the experiment) as its name, its policy class or a mapping of axes to
    values. Invalid arguments, including a directory without a sweep, raise UserError.
    """

    def _open_run(self, folder: Path) -> RunResult:
        return RunResult(folder)

    def report(self, out: str | Path | None = None, *, point: Arm | None = None) -> Path:
        """Write `report.html` with its figures, tables and traces, and return its path.

        Args:
            out: The output directory. Defaults to the sweep's directory, or `runs/NAME-report` if that is
                temporary or has been reused for another sweep.
            point: The variant to explain. Defaults to the best one with a custom policy, or else the largest
                win.
        """
        from sim.results.report.build import report_of

        own = self.directory if read_sweep_file(self.directory) == self.file else None
        return report_of(self._about(point), self.directory, report_folder(out, own, self.name))

    def __repr__(self) -> str:
        return f"SweepResult({str(self.directory)!r})"

    if not TYPE_CHECKING:  # Type checkers would otherwise accept every name.

        def __getattr__(self, name: str) -> NoReturn:
            if name.startswith("_") or hasattr(type(self), name) or not hasattr(RunResult, name):
                return object.__getattribute__(self, name)  # Raises the standard AttributeError.
            raise AttributeError(f"{name} belongs to one run of a sweep; use .run(ARM, SEED).{name}")


def open_result(directory: Path | str) -> RunResult | SweepResult:
    """Open the run or sweep in a directory. For a resumed training job, open the latest resume.

    Raises:
        UserError: If the directory contains neither a run nor a sweep.
    """
    path = result_folder(directory)
    return SweepResult(path) if is_sweep(path) else RunResult(path)
