"""Which static split is the best for a whole run, and how much a planner that knew the future could beat it.

    python -m benchmarks.studies.planner_hindsight [EXPERIMENT] [--seeds 5] [--set KEY.PATH=VALUE]

By the planner's model of a step, so in seconds of CPU time: the run's own trajectories are cut into windows of
`plan_interval` batches, and every split is timed on each. Foresight takes the best split of each window and changes
for free. The first and last steps of a run, which are no steady state, count as if they were.
"""

import argparse
import sys
from collections.abc import Iterator
from dataclasses import astuple
from pathlib import Path

import numpy as np

from libra.config.document import apply_sets, load_document
from libra.core.errors import UserError
from libra.job.planning import problem_of, workload_sizes
from libra.job.resolve import resolve
from libra.job.resolved import Resolved
from libra.planner.history import TrajectorySizes
from libra.planner.infeasible import why_not
from libra.planner.problem import Plan
from libra.planner.replica_sets import ReplicaSets
from libra.planner.step_model import StepModel
from libra.planner.train_options import train_options
from sim.backend.config import SimConfig


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.studies.planner_hindsight",
        description="The best static splits of a run, by the model.",
    )
    parser.add_argument("experiment", nargs="?", type=Path, default=Path("experiments/planner_drift.yaml"))
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--set", action="append", default=[], dest="sets", metavar="KEY.PATH=VALUE")
    args = parser.parse_args()
    if args.seeds < 1:
        parser.error("--seeds must be at least 1")
    try:
        runs = [_resolved(args.experiment, [*args.sets, f"seed={seed}"]) for seed in range(args.seeds)]
        windows_s = time_splits(runs)
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    run_s = {str(plan): sum(seconds) / len(runs) for plan, seconds in windows_s.items()}
    best_s = min(run_s.values())
    run_s["foresight"] = np.min(list(windows_s.values()), axis=0).sum() / len(runs)
    for name in sorted(run_s, key=run_s.__getitem__)[:9]:
        print(f"{run_s[name]:9,.0f} s {run_s[name] / best_s - 1:+6.1%}  {name}")
    return 0


def time_splits(runs: list[Resolved]) -> dict[Plan, list[float]]:
    """Seconds of each window of each run, under every split whose trainer is the fastest of its size in some window.

    Raises UserError where the splits are too many to be written out, or none.
    """
    windows = [window for run in runs for window in _windows(run)]
    problem = problem_of(runs[0])
    sets = ReplicaSets.of(problem)
    options = (
        each for model, _ in windows for each in train_options(model, problem.num_gpus - 1).undominated
    )
    found: dict[Plan, list[float]] = {}
    for layout in dict.fromkeys(option.layout for option in options):
        counts = sets.all(layout.num_gpus)
        if counts is None:
            raise UserError(
                f"cluster: {problem.num_gpus} GPUs have too many splits to time them all; take 256 at most"
            )
        seconds = [
            num_steps * model.step_s(model.rollout(counts.astype(np.float64)), model.train_s(layout))
            for model, num_steps in windows
        ]
        for row, row_s in zip(counts, np.transpose(seconds).tolist(), strict=True):
            found[Plan(layout, tuple(np.repeat(sets.tp, row)[::-1].tolist()))] = row_s
    if not found:
        raise why_not(problem)
    return found


def _windows(run: Resolved) -> Iterator[tuple[StepModel, float]]:
    """The model of each, and its train steps."""
    experiment, problem = run.experiment, problem_of(run)
    columns = astuple(workload_sizes(run, experiment.total_steps * experiment.batch_size))
    width = experiment.global_resource_planner.plan_interval * experiment.batch_size
    for first in range(0, len(columns[0]), width):
        sizes = TrajectorySizes(*(column[first : first + width] for column in columns))
        yield StepModel(problem, sizes), len(sizes) / experiment.batch_size


def _resolved(path: Path, sets: list[str]) -> Resolved:
    document = load_document(path)
    apply_sets(document, sets)
    return resolve(document, {"sim": SimConfig})


if __name__ == "__main__":
    sys.exit(main())
