"""Results for notebooks and the command line: runs and sweeps as frames, tables and figures.

The result classes load matplotlib, so they are imported when first used.
"""

from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from libra.core.errors import UserError

if TYPE_CHECKING:
    from sim.results.run import RunResult, compare_runs
    from sim.results.sweep import SweepResult

__all__ = ["RunResult", "SweepResult", "compare_runs", "open_result"]

_MODULES = {"RunResult": "run", "compare_runs": "run", "SweepResult": "sweep", "is_sweep": "reading"}


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def open_result(directory: Path | str) -> "RunResult | SweepResult":
    """The run or sweep in a directory; of a real run's folder the last attempt.

    Raises UserError for a directory that holds neither.
    """
    from libra.record.results._arguments import folder_of
    from sim.results.reading import is_sweep
    from sim.results.run import RunResult
    from sim.results.sweep import SweepResult
    from sim.runner.attempts import last_attempt

    path = last_attempt(folder_of("directory", directory))
    if is_sweep(path):
        return SweepResult(path)
    if path.is_dir() and not (path / "manifest.json").is_file():
        raise UserError(
            f"{path}: holds neither a run (manifest.json) nor a sweep (sweep.json); give one of them"
        )
    return RunResult(path)
