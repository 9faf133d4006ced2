"""Scores a run that replans against the same run with a fixed layout, and against an oracle that switches for free.

All runs of a job have the same seed, trajectories and number of steps.
"""

import json
from dataclasses import asdict, fields
from functools import cache
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.publishing.store import SIMULATOR, hashes
from benchmarks.studies.random_jobs.grid import placeholder
from benchmarks.studies.random_jobs.jobs import STEPS, Job, Settings
from benchmarks.studies.random_jobs.simulating import Steps, resolved_of, steps_of
from libra.core.errors import UserError
from libra.job.planning import plan_settings, problem_of, workload_sizes
from libra.job.workload import with_mean_skipping
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Plan
from libra.planner.search import solve

REPLANNING: Final[Settings] = {
    "global_resource_planner.enabled": True,
    "global_resource_planner.runtime_reconfigure_training": True,
}
_WHOLE_RUN: Final[Settings] = {"policies.admission.beyond_last_step": False}
WINDOW_STEPS: Final = 10
"""The oracle may switch after this many steps, which is as often as the planner's regular passes."""
_NUM_STAGES: Final = 5
"""The parts of a run for whose true lengths the planner chooses a layout."""


def drifting_row(job: Job, folder: Path) -> dict[str, Any]:
    """Return the row of a job that starts from the planner's layout for its first lengths."""
    plans = stage_plans(job)
    fixed = [_fixed_run(job, plan, folder) for plan in plans]
    return _row(job, plans[0], fixed[0]) | {"oracle": oracle_throughput(fixed) / fixed[0].throughput}


def wrong_row(job: Job, folder: Path) -> dict[str, Any]:
    """Return the row of a job that starts from a wrong split."""
    plan = wrong_plan(job)
    return _row(job, plan, _fixed_run(job, plan, folder))


def _row(job: Job, plan: Plan, fixed: Steps) -> dict[str, Any]:
    run = steps_of(resolved_of(job, plan_settings(plan), _WHOLE_RUN | REPLANNING))
    drift = job.settings["workload"].get("drift", {})
    return {
        "job": job.name,
        "description": job.description,
        "drift": ", ".join(f"{key} {value:.0f}" for key, value in drift.items()),
        "first_layout": str(plan),
        "num_changes": run.num_changes,
        "replanning": run.throughput / fixed.throughput,
    }


def stage_plans(job: Job) -> list[Plan]:
    """Return the distinct layouts that the planner chooses for the true lengths of each part of the run, in order."""
    resolved = with_mean_skipping(resolved_of(job, placeholder(job)))
    batch_size = resolved.experiment.batch_size
    problem, sizes = problem_of(resolved), workload_sizes(resolved, STEPS * batch_size)
    firsts = np.linspace(0, STEPS - WINDOW_STEPS, _NUM_STAGES).astype(int) * batch_size
    windows = (_part(sizes, first, first + WINDOW_STEPS * batch_size) for first in firsts.tolist())
    return list(dict.fromkeys(solve(problem, each).plan for each in windows))


def _part(sizes: TrajectorySizes, first: int, end: int) -> TrajectorySizes:
    return TrajectorySizes(*(getattr(sizes, each.name)[first:end] for each in fields(sizes)))


def wrong_plan(job: Job) -> Plan:
    """Return the planner's layout if the side with more GPUs in its best plan may have only half of them."""
    best = stage_plans(job)[0]
    starves_trainer = best.train_gpus > best.rollout_gpus
    train_gpus = best.train_gpus // 2 if starves_trainer else best.num_gpus - best.rollout_gpus // 2
    for size in range(train_gpus, best.num_gpus):
        resolved = resolved_of(job, placeholder(job), {"global_resource_planner.force_train_gpus": size})
        try:
            return solve(problem_of(with_mean_skipping(resolved)), workload_sizes(resolved)).plan
        except UserError:  # No trainer has this size.
            continue
    raise RuntimeError(f"{job.name} has no other split")


def oracle_throughput(runs: list[Steps]) -> float:
    """Return the throughput of a run that has, in each window of steps, the pace of the fastest of these runs."""
    ends = slice(WINDOW_STEPS - 1, None, WINDOW_STEPS)
    seconds = np.diff([each.ends_s[ends] for each in runs], prepend=0.0)
    tokens = np.diff([np.cumsum(each.trained_tokens)[ends] for each in runs], prepend=0)
    fastest = (tokens / seconds).argmax(axis=0), np.arange(seconds.shape[1])
    return float(tokens[fastest].sum() / seconds[fastest].sum())


def _fixed_run(job: Job, plan: Plan, folder: Path) -> Steps:
    """Simulate the job under one layout, unless the folder has that run from the same simulator."""
    path = folder / f"{job.name}.json"
    inputs = {"job": job.settings, "code": _code()}
    kept: dict[str, Any] = json.loads(path.read_text()) if path.exists() else {}
    runs: dict[str, Any] = kept["runs"] if kept.get("inputs") == inputs else {}
    if str(plan) not in runs:
        runs[str(plan)] = asdict(steps_of(resolved_of(job, plan_settings(plan), _WHOLE_RUN)))
        path.write_text(json.dumps({"inputs": inputs, "runs": runs}))
    return Steps(**runs[str(plan)])


@cache
def _code() -> dict[str, str]:
    return hashes(SIMULATOR)
