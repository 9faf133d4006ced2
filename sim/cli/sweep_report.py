"""Prints a sweep's result and writes its report, or reuses both if the sweep has not changed."""

import json
import sys
from pathlib import Path
from typing import Final

from libra.job.resolved import hash_tree
from libra.record.manifest import file_sha256
from sim.results.report.files import PAGE, read_from_report
from sim.sweeps.config import CELLS, FAILED, MOVED_COSTS_FILE, SWEEP_FILE
from sim.sweeps.execute import Backend, Output
from sim.sweeps.grid import Grid

_PRINTED: Final = ".libra-printed.json"
"""A file of the report, with the printed result under the hash of what both were made from."""


def print_sweep(output: Output, grid: Grid, backend: Backend, *, details: bool) -> None:
    """Add a sweep's cost ranges, print its result, and then write its report, which takes seconds."""
    directory = output.directory
    printed: dict[str, str] = json.loads(read_from_report(directory, _PRINTED) or "{}")
    if not details and (text := printed.get(_hash_of_results(directory, grid))):
        print(text, flush=True)
    else:
        # These imports take longer than all else that a finished sweep does.
        from sim.api.cost_ranges import add_cost_ranges
        from sim.results.sweep import SweepResult

        add_cost_ranges(output, grid, backend)
        key = _hash_of_results(directory, grid)  # Before reading them, because other shards may add more.
        result = SweepResult(directory)
        text = str(result)
        print(result.details() if details else text, flush=True)
        if key not in printed:
            from sim.results.report.build import report_of

            report_of(result, directory, directory, {_PRINTED: json.dumps({key: text}).encode()})
    print(f"report: {directory / PAGE}", file=sys.stderr)


def _hash_of_results(directory: Path, grid: Grid) -> str:
    """Return a hash of all that a sweep's result depends on. `sweep.json` has the hash of the code."""
    of_cells = (f"{FAILED}/[!.]*.json", f"{CELLS}/[!.]*/manifest.json", f"{CELLS}/[!.]*/summary.json")
    files = sorted(
        path for each in (SWEEP_FILE, MOVED_COSTS_FILE, *of_cells) for path in directory.glob(each)
    )
    return hash_tree([grid.config.cost_range, *map(file_sha256, files)])
