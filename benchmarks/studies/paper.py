"""Simulate the system of arXiv 2606.03077 against its baselines, and print the ratios beside its own.

python -m benchmarks.studies.paper [--jobs N] [--out runs/paper] [--publish]
"""

import argparse
import logging
import sys
import warnings
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import pandas as pd

import sim
from benchmarks.publishing.command import add_jobs, status_of
from benchmarks.publishing.store import SIMULATOR, Result, Table, claim_folder, hashes, publish
from benchmarks.publishing.wording import arm_differences, span, with_interval
from sim.results.stats import difference_of_pairs

EXPERIMENT: Final = "libra_paper"
_METRIC: Final = "trained_tokens_per_s"
_BEST: Final = "best_static"
_STATIC: Final = ["colocated_tp2", "colocated_tp8", "even_tp2", "planned_tp2", "planned"]
_WORKLOADS: Final[dict[str, dict[str, Any]]] = {
    "Search-R1": {
        "batch_size": 128,
        "total_steps": 12,
        "workload": {"kind": "preset", "preset": "search_r1", "num_prompts": 128, "drift": None},
    },
    "DAPO-Math": {
        "total_steps": 12,
        "workload": {"kind": "preset", "preset": "dapo_math", "num_prompts": 64, "drift": None},
    },
    "R2E-Gym": {},
}
_BASELINES: Final = {
    "colocated_tp2": ("Colocated, on-policy, TP 2", "3 to 4", "2.96", "3.09"),
    "planned_tp2": ("The planner's first split at TP 2", "1.63", "1.38", "1.49"),
    "even_tp2": ("An even split at TP 2", "", "", "1.80"),
    "planned": ("The planner's first split at any TP size", "", "", ""),
    _BEST: ("The best of the five static setups", "", "", ""),
}
"""Each baseline in words, and the paper's ratio over it in each workload."""
_RUNGS: Final = {
    "even_tp2": ("An even split at TP 2", "", ""),
    "planned_tp2": ("The planner's split at TP 2", "1.21", "1.21"),
    "planned": ("The planner's split at any one TP size", "", ""),
    "mixed_tp": ("+ mixed TP sizes", "1.30", "1.08"),
    "cmlfq": ("+ C-MLFQ", "1.57", "1.21"),
    "full": ("+ replanning and the elastic pool", "1.80", "1.15"),
}
"""Each row of the ablation in words, and the paper's ratio over the even split and over its own row before."""


def throughputs(name: str, folder: Path, jobs: int) -> pd.DataFrame:
    """Return one workload's throughput by seed and setup, and that of its best static setup."""
    sweep = sim.sweep(EXPERIMENT, set=_WORKLOADS[name], record="summary", jobs=jobs, out=folder / name)
    cells = sweep.frame.astype({"setup": str})
    table = cells.pivot(index="seed", columns="setup", values=_METRIC)
    best = table[_STATIC].mean().idxmax()
    print(f"{name}: the best static setup is {best}", *sweep.warnings, sep="\n  ", file=sys.stderr)
    return table.assign(**{_BEST: table[best]})


def ratio(table: pd.DataFrame, setup: str, baseline: str) -> str:
    """Return a setup's throughput over a baseline's, with its 95 % interval."""
    pairs = difference_of_pairs(table[baseline].to_numpy(), table[setup].to_numpy(), "higher")
    mean, low, high = (1 + pairs[f"{each}_percent"] / 100 for each in ("relative", "low", "high"))
    return with_interval(mean, low, high)


def _summary(folder: Path, jobs: int) -> Result:
    tables = {name: throughputs(name, folder, jobs) for name in _WORKLOADS}

    def over(baseline: str) -> str:
        return span(fmean(each["full"]) / fmean(each[baseline]) for each in tables.values())

    return Result(
        "paper",
        command="python -m benchmarks.studies.paper",
        hardware="The job is Qwen3-14B on 48 A800, at a staleness bound of 1. It is simulated on three seeds.",
        inputs=hashes(
            [f"experiments/{EXPERIMENT}.yaml", "experiments/base", "benchmarks/studies/paper.py", *SIMULATOR]
        ),
        differences=arm_differences(sim.reopen(folder / "R2E-Gym")),
        values={"over_tp2": over("planned_tp2"), "over_best": over(_BEST)},
        tables={"whole": _whole_system(tables), "ablation": _ablation(tables["R2E-Gym"])},
    )


def _whole_system(tables: dict[str, pd.DataFrame]) -> Table:
    rows = [["The whole system over", *tables]]
    for baseline, (title, *published) in _BASELINES.items():
        simulated = [ratio(table, "full", baseline) for table in tables.values()]
        rows.append(
            [title, *("; ".join(filter(None, pair)) for pair in zip(published, simulated, strict=True))]
        )
    return rows


def _ablation(table: pd.DataFrame) -> Table:
    rows = [["Setup", "Published", "Simulated", "Published increment", "Simulated increment"]]
    before, *rungs = _RUNGS
    for rung in rungs:
        title, published, increment = _RUNGS[rung]
        whole = ratio(table, rung, "even_tp2")
        rows.append([f"{title} (`{rung}`)", published, whole, increment, ratio(table, rung, before)])
        if published:  # The next increment starts where the paper's does.
            before = rung
    return rows


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.studies.paper", description=__doc__)
    add_jobs(parser)
    parser.add_argument("--out", type=Path, default=Path("runs/paper"))
    parser.add_argument("--publish", action="store_true", help="also replace the study's result file")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    claim_folder(args.out, publishes=args.publish)
    result = _summary(args.out, args.jobs)
    print(result)
    if args.publish:
        publish(result)
    return 0


if __name__ == "__main__":
    sys.exit(status_of(main))
