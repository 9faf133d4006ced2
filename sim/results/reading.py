"""Readers for a sweep directory's files, kept at this import path for compatibility."""

from pathlib import Path

from sim.results._data import sweep_files
from sim.results._data.sweep_files import SWEEP_SCHEMA_VERSION as SWEEP_SCHEMA_VERSION
from sim.results._data.sweep_files import CellKey as CellKey
from sim.results._data.sweep_files import FailedCell as FailedCell
from sim.results._data.sweep_files import SweepFile as SweepFile
from sim.results._data.sweep_files import is_sweep as is_sweep
from sim.results._data.sweep_files import read_failed as read_failed
from sim.results._data.sweep_files import read_sweep_file as read_sweep_file
from sim.results.run import RunResult


def finished_cells(directory: Path, file: SweepFile) -> dict[CellKey, RunResult]:
    """Return the result of each recorded simulation in a sweep, in grid order."""
    return sweep_files.finished_cells(directory, file, RunResult)
