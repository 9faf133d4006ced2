"""Sensitivity analysis of a sweep's conclusions to uncertain cost model parameters."""

from libra.job.findings.margins import NUM_SEEDS, TOO_CLOSE, is_timed
from sim.results.stats import DECIDED
from sim.results.sweep import SweepResult
from sim.runner.locks import next_writer
from sim.sweeps.config import MOVED_COSTS_FILE
from sim.sweeps.cost_sensitivity import move_costs
from sim.sweeps.execute import Backend, LocalProcesses, Output
from sim.sweeps.grid import Cell, Grid
from sim.sweeps.workers.parallelism import WorkersWhenWorthwhile


def add_cost_ranges(output: Output, grid: Grid, backend: Backend) -> None:
    """Rerun part of a sweep with each uncertain cost raised, to see how much its results could change.

    The reruns give a range for each difference from the baseline that is significant or too close to call.
    `sweep.cost_range` controls whether they run. They need at least two seeds, a time or rate metric, and no
    missing simulation. May raise UserError.
    """
    wanted = grid.config.cost_range
    if wanted == "never" or len(grid.seeds) < 2 or not grid.baseline or not is_timed(grid.config.metric):
        return
    sweep = SweepResult(output.directory)
    if sweep.frame["status"].eq("missing").any():
        return
    rows = [row for row in sweep.differences() if row.verdict in (*DECIDED, TOO_CLOSE)]
    points = [point for row in rows for point in row.points]
    # All variants need the same seeds, so that their differences can be paired.
    seeds = set(grid.seeds)
    for point in points:
        cells = sweep.at(point)
        seeds &= set(cells["seed"][cells["status"] == "finished"])
    first_seeds = sorted(seeds)[:NUM_SEEDS]
    chosen: list[Cell] = [cell for cell in grid.cells if cell.point in points and cell.seed in first_seeds]
    # Run locally, because the reruns write to a temporary folder that cluster nodes cannot see.
    local = backend if isinstance(backend, LocalProcesses | WorkersWhenWorthwhile) else LocalProcesses(1)
    with next_writer(output.directory / MOVED_COSTS_FILE):  # An equal sweep may be at the same point.
        move_costs(output, chosen, local, only_if_cheap=wanted == "auto")
