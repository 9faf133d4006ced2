"""Computes when the search for 32 GPUs has its winner on eight cores, from a search on one.

    python -m benchmarks.quality.search_cores

Each simulation goes to the first free core, in the search's order, and a batch ends with its last simulation. All
other CPU time counts in full, but starting workers does not. The exit status is 1 if the winner misses the goal.
"""

import argparse
import heapq
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final
from unittest import mock

import sim
from benchmarks.publishing.command import status_of
from benchmarks.quality.searches import quiet_folder
from benchmarks.speed.command_rows import AGENT
from sim.searches.stages import Stages
from sim.sweeps.execute import CellResult, LocalProcesses, Output, run_cell
from sim.sweeps.grid import Cell

_GOAL_S: Final = 60.0
_NUM_CORES: Final = 8


class _HasWinnerError(Exception):
    """Ends the search after its first stage."""


def main() -> int:
    """Command line."""
    argparse.ArgumentParser(
        prog="python -m benchmarks.quality.search_cores", description=__doc__
    ).parse_args()
    batches: list[list[float]] = []

    def timed(_: LocalProcesses, output: Output, cells: Sequence[Cell]) -> Iterator[CellResult]:
        batches.append(busy_s := [0.0] * _NUM_CORES)
        for cell in cells:
            started_s = time.process_time()
            result = run_cell(output, cell)
            heapq.heapreplace(busy_s, busy_s[0] + time.process_time() - started_s)
            yield result

    with (
        quiet_folder() as folder,
        mock.patch.object(LocalProcesses, "map", timed),
        mock.patch.object(Stages, "explain", side_effect=_HasWinnerError),
        suppress(_HasWinnerError),
    ):
        sim.search(AGENT, out=folder, jobs=1)
    cpu_s = time.process_time()
    winner_s = cpu_s - sum(sum(each) - max(each) for each in batches)
    print(
        f"the winner takes {cpu_s:.0f} CPU s in {len(batches)} batches, and {winner_s:.0f} s on {_NUM_CORES} cores "
        f"(goal: {_GOAL_S:.0f}), of which the longest batch takes {max(map(max, batches)):.0f} s"
    )
    return int(winner_s > _GOAL_S)


if __name__ == "__main__":
    sys.exit(status_of(main))
