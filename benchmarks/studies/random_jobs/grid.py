"""Finds a job's best static layout by simulation alone. The planner's model of rollout has no part in it.

The grid has equal replicas of each TP size, in every number, beside the fastest trainer on the remaining GPUs. For
each TP size, a pattern search over that number simulates short runs. The leaders then run for all steps. With
colocation, each TP size also has replicas on all GPUs, beside the fastest trainer on all or some of them.
"""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import numpy as np

from benchmarks.studies.random_jobs.jobs import Job, Settings
from benchmarks.studies.random_jobs.simulating import Pace, pace_of, resolved_of
from libra.core.errors import UserError
from libra.job.planning import plan_settings, problem_of, workload_sizes
from libra.planner.problem import Plan
from libra.planner.replica_sets import ReplicaSets
from libra.planner.search import SharedModel
from libra.planner.step_model import StepModel
from libra.planner.train_options import train_options
from sim.backend.cluster import build_backend

SHORT_STEPS: Final = 24
_FINALISTS: Final = 3
_CLOSE: Final = 0.97
"""A layout is a finalist only if its short run reaches this share of the leader's throughput."""
_HOPELESS: Final = 0.8
"""Smaller replicas are not tried after a TP size whose best layout stays below this share of the leader's."""


@dataclass(frozen=True)
class Grid:
    """short, whole: the simulated layouts by their names, over few steps and over all."""

    plans: dict[str, Plan]
    short: dict[str, Pace]
    whole: dict[str, Pace]

    @property
    def best(self) -> str:
        """The name of the layout with the highest throughput."""
        return max(self.whole, key=lambda name: self.whole[name].throughput)


def placeholder(job: Job) -> Settings:
    """Return a layout with which the job resolves, for reading its costs and lengths."""
    num_gpus = 8 * job.settings["cluster"]["num_nodes"]
    tp = min(8, num_gpus // 2)
    return {"train_gpus": num_gpus - tp, "heterogeneous_rollout.instances": [{"tp": tp}]}


def grid_of(job: Job, folder: Path, *, colocates: bool = False) -> Grid:
    """Return the job's grid, from the folder unless the simulator now gives its best layout another pace."""
    rows = _rows(job)
    shared_rows = _colocated_rows(job) if colocates else []
    plans = {str(plan): plan for row in (*rows, *shared_rows) for plan in row}
    path = folder / f"{job.name}.json"
    if path.exists() and (kept := _read(path, job, plans)):
        return kept
    short: dict[str, Pace] = {}
    for of_one_kind in (rows, shared_rows):
        short |= _climb_rows(job, of_one_kind, plans)
    ranked = sorted(short, key=lambda name: -short[name].throughput)
    least = _CLOSE * short[ranked[0]].throughput
    finalists = [name for name in ranked[:_FINALISTS] if short[name].throughput >= least]
    whole = {name: pace_of(resolved_of(job, settings_of(job, plans[name]))) for name in finalists}
    grid = Grid(plans, short, whole)
    _write(path, job, grid)
    return grid


def settings_of(job: Job, plan: Plan) -> Settings:
    """Return the settings of a layout, which is colocated if trainer and replicas do not fit side by side."""
    num_gpus = 8 * job.settings["cluster"]["num_nodes"]
    return plan_settings(plan) | {"colocate": plan.train_gpus + plan.rollout_gpus > num_gpus}


def _climb_rows(job: Job, rows: list[list[Plan]], plans: dict[str, Plan]) -> dict[str, Pace]:
    short: dict[str, Pace] = {}
    for row in rows:
        leader = max(short, key=lambda name: short[name].throughput, default=None)
        found = _climb(job, row, plans[leader].train_gpus if leader else None, short)
        if leader and found < _HOPELESS * short[leader].throughput:
            break
    return short


def _colocated_rows(job: Job) -> list[list[Plan]]:
    """Return the colocated layouts that the job accepts, in the order of `_rows`."""
    resolved = resolved_of(job, placeholder(job))
    problem, sizes = problem_of(resolved), workload_sizes(resolved)
    model = StepModel(problem, sizes)
    by_tp: dict[int, dict[int, Plan]] = {}
    for plan in sorted(SharedModel(problem, sizes).plans(), key=lambda each: model.train_s(each.train)):
        row = by_tp.setdefault(plan.rollout_tp[0], {})
        if plan.train_gpus not in row and _is_accepted(job, plan):
            row[plan.train_gpus] = plan
    rows = (by_tp[tp] for tp in sorted(by_tp, reverse=True))
    return [[row[size] for size in sorted(row)] for row in rows if row]


def _is_accepted(job: Job, plan: Plan) -> bool:
    try:
        build_backend(resolved_of(job, settings_of(job, plan)))
    except UserError:
        return False
    return True


def _rows(job: Job) -> list[list[Plan]]:
    """Return the layouts by falling TP size, each row by rising size of the trainer."""
    resolved = resolved_of(job, placeholder(job))
    problem = problem_of(resolved)
    sets = ReplicaSets.of(problem)
    trainers = train_options(StepModel(problem, workload_sizes(resolved)), problem.num_gpus - 1).undominated
    rows: list[list[Plan]] = []
    for column in reversed(sets.allowed):
        by_count: dict[int, Plan] = {}
        for trainer in trainers:
            if count := int(sets.places(np.array([trainer.layout.num_gpus]))[0, column]):
                by_count[count] = Plan(trainer.layout, (int(sets.tp[column]),) * count)
        if by_count:
            rows.append(list(by_count.values()))
    return rows


def _climb(job: Job, row: list[Plan], near_gpus: int | None, short: dict[str, Pace]) -> float:
    """Add the simulated layouts of a row to `short`, and return the best throughput among them."""

    def throughput(place: int) -> float:
        name = str(row[place])
        if name not in short:
            short[name] = short_pace(job, row[place])
        return short[name].throughput

    place = len(row) // 2
    if near_gpus is not None:
        place = min(range(len(row)), key=lambda each: abs(row[each].train_gpus - near_gpus))
    stride = 2 if len(row) > 6 else 1
    while stride:
        around = [each for each in (place, place - stride, place + stride) if 0 <= each < len(row)]
        best = max(around, key=throughput)
        if best == place:
            stride -= 1
        place = best
    return throughput(place)


def short_pace(job: Job, plan: Plan) -> Pace:
    """Simulate a few steps of the job under this layout."""
    return pace_of(resolved_of(job, settings_of(job, plan), {"total_steps": SHORT_STEPS}))


def _write(path: Path, job: Job, grid: Grid) -> None:
    short = {name: asdict(pace) for name, pace in grid.short.items()}
    whole = {name: asdict(pace) for name, pace in grid.whole.items()}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"job": job.settings, "short": short, "whole": whole}, indent=1))


def _read(path: Path, job: Job, plans: dict[str, Plan]) -> Grid | None:
    kept = json.loads(path.read_text())
    if kept["job"] != job.settings or not kept["short"].keys() <= plans.keys():
        return None
    short = {name: Pace(**pace) for name, pace in kept["short"].items()}
    whole = {name: Pace(**pace) for name, pace in kept["whole"].items()}
    grid = Grid(plans, short, whole)
    return grid if short_pace(job, plans[grid.best]) == short[grid.best] else None
