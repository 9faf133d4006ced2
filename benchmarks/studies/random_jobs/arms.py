"""Simulates the planner's three arms on one job, each as a ratio to the best static layout."""

import tempfile
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.studies.random_jobs.grid import Grid, grid_of, placeholder
from benchmarks.studies.random_jobs.jobs import Job, Settings
from benchmarks.studies.random_jobs.simulating import pace_of, resolved_of
from libra.job.planning import configured_plan, plan_settings, with_initial_plan
from libra.job.resolved import Resolved
from libra.planner.problem import Plan
from libra.record.reader import Run
from sim.runner.simulation import simulate

GOOD: Final = 0.95
"""A run below this ratio should warn."""
_PLANNER: Final = "global_resource_planner"
_FIRST_PLAN: Final[Settings] = {f"{_PLANNER}.enabled": True, f"{_PLANNER}.initial_allocation_strategy": "grp"}
_EVERYTHING: Final[Settings] = _FIRST_PLAN | {
    "heterogeneous_rollout.scheduling.scheduler_type": "cmlfq",
    f"{_PLANNER}.runtime_reconfigure_training": True,
    f"{_PLANNER}.elastic_hybrid_planning_enabled": True,
    f"{_PLANNER}.runtime_cluster_swap_enabled": True,
}
_ABOUT_THE_LAYOUT: Final = ("replanning and loans", "the plan", "the step time model")
"""How the warnings begin that cast doubt on a run's layout."""


def measure(job: Job, folder: Path) -> dict[str, Any]:
    """Return the job's row. The best static layout is the grid's, or the first plan if that is faster."""
    grid = grid_of(job, folder)
    plan = configured_plan(with_initial_plan(resolved_of(job, placeholder(job), _FIRST_PLAN)).experiment)
    assert plan is not None
    first = grid.whole.get(str(plan)) or pace_of(resolved_of(job, plan_settings(plan)))
    best = max(first.throughput, grid.whole[grid.best].throughput)

    everything = resolved_of(job, placeholder(job), _EVERYTHING)
    throughput, warnings = _run(everything, max_twins=0)
    if throughput < GOOD * best:  # A user's run always has twins, but only here can they change the verdict.
        _, warnings = _run(everything, max_twins=1)

    wrong = wrong_split(job, grid)
    configured = _EVERYTHING | {f"{_PLANNER}.initial_allocation_strategy": "configured"}
    recovered, _ = _run(resolved_of(job, plan_settings(wrong), configured), max_twins=0)
    return {
        "job": job.name,
        "description": job.description,
        "best_layout": grid.best,
        "first_plan": str(plan),
        "first": first.throughput / best,
        "everything": throughput / best,
        "warning": "; ".join(warnings),
        "wrong_split": str(wrong),
        "wrong_static": pace_of(resolved_of(job, plan_settings(wrong))).throughput / best,
        "wrong_everything": recovered / best,
    }


def wrong_split(job: Job, grid: Grid) -> Plan:
    """Draw a layout in which the trainer or the replicas have about half of their best number of GPUs."""
    best, plans = grid.plans[grid.best], list(grid.plans.values())
    small_trainers = [each for each in plans if 2 * each.train_gpus <= best.train_gpus]
    few_replicas = [each for each in plans if 2 * each.rollout_gpus <= best.rollout_gpus]
    most_training = max((each.train_gpus for each in small_trainers), default=0)
    most_rollout = max((each.rollout_gpus for each in few_replicas), default=0)
    choices = [each for each in small_trainers if each.train_gpus == most_training]
    choices += [each for each in few_replicas if each.rollout_gpus == most_rollout]
    # Where memory allows neither, any other layout is wrong.
    choices = choices or [each for each in plans if each != best]
    return choices[int(np.random.default_rng(job.seed).integers(len(choices)))]


def _run(resolved: Resolved, *, max_twins: int) -> tuple[float, list[str]]:
    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder, "run")
        _, figures = simulate(resolved, place, level="summary", keep_stalled=False, max_twins=max_twins)
        warnings: list[str] = Run.open(place).manifest.get("warnings", [])
    return figures["trained_tokens_per_s"], [each for each in warnings if each.startswith(_ABOUT_THE_LAYOUT)]
