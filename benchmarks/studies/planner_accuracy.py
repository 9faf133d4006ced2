"""Predicted against simulated step times of a dozen splits of 48 A800.

    python -m benchmarks.studies.planner_accuracy [--presets r2e_gym,search_r1] [--routers cmlfq_cost,load_balance]
                                          [--mixed] [--steps 33] [--set KEY.PATH=VALUE]

A simulated step is the mean time between the ends of train steps once the pipeline is full; what prediction and
simulation share is the workload and `libra.cost`. Takes 1 to 15 CPU seconds a split, by router.
"""

import argparse
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from statistics import fmean
from typing import Any, Final, TypeAlias

import numpy as np
from scipy.stats import spearmanr

from benchmarks.publishing.store import SIMULATOR, Result, hashes
from benchmarks.publishing.wording import percent
from libra.config.document import apply_overrides, apply_sets, load_document
from libra.core.actions import Step
from libra.core.events import TrainStepFinished
from libra.job.planning import configured_plan, problem_of, workload_sizes
from libra.job.resolve import resolve
from libra.job.resolved import Resolved
from libra.planner.problem import Plan
from libra.planner.step_model import StepModel
from libra.policies.registry import find_policy
from sim.backend.config import SimConfig
from sim.runner.simulation import build_backend, make_driver

EXPERIMENT: Final = Path("experiments/base/qwen3_14b_a800_48gpu.yaml")
SETTLED: Final = 8
"""Steps after which the pipeline is full."""

Splits: TypeAlias = Sequence[tuple[int, Mapping[int, int]]]
"""Train GPUs, and how many replicas of each TP degree."""

SPLITS: Final[Splits] = (
    (32, {4: 2, 2: 4}),
    (32, {8: 2}),
    (32, {2: 8}),
    (24, {8: 3}),
    (24, {4: 6}),
    (24, {4: 2, 2: 8}),
    (16, {8: 4}),
    (16, {8: 2, 4: 4}),
    (16, {8: 1, 4: 3, 2: 4, 1: 4}),
    (16, {2: 16}),
    (8, {4: 10}),
    (8, {1: 40}),
)

MIXED: Final[Splits] = (
    (32, {4: 2, 2: 4}),
    (32, {8: 1, 2: 4}),
    (24, {4: 2, 2: 8}),
    (24, {8: 2, 2: 4}),
    (16, {8: 2, 2: 8}),
    (16, {4: 4, 2: 8}),
    (16, {8: 3, 1: 8}),
    (16, {4: 7, 2: 2}),
    (16, {8: 1, 4: 3, 2: 4, 1: 4}),
    (8, {8: 3, 4: 2, 2: 4}),
)
"""For routers that have buckets by size."""


@dataclass(frozen=True)
class Compared:
    """Seconds of a step under one plan."""

    plan: Plan
    predicted_s: float
    simulated_s: float

    @property
    def error(self) -> float:
        """Signed, as a share of what was simulated."""
        return self.predicted_s / self.simulated_s - 1


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.studies.planner_accuracy",
        description="Predicted against simulated step times.",
    )
    parser.add_argument("--presets", default="r2e_gym,search_r1")
    parser.add_argument("--routers", default="cmlfq_cost,load_balance")
    parser.add_argument("--mixed", action="store_true", help="splits that routers with buckets take")
    parser.add_argument("--steps", type=int, default=33)
    parser.add_argument("--set", action="append", default=[], dest="sets", metavar="KEY.PATH=VALUE")
    args = parser.parse_args()
    for preset in args.presets.split(","):
        for router in args.routers.split(","):
            found = compare(preset, router, MIXED if args.mixed else SPLITS, steps=args.steps, sets=args.sets)
            print(f"{preset}, {router}: {summary(found)}")
            for each in found:
                print(
                    f"  {each.predicted_s:7.1f} {each.simulated_s:7.1f} s {each.error:+6.1%}  {each.plan}",
                    flush=True,
                )
    return 0


def planner_steps() -> Result:
    """Compare the planner's step times with simulated ones, under load balancing."""
    table = [["Workload", "Mean error", "Worst error", "The chosen split is slower than the best by"]]
    worst = 0.0
    for preset in ("r2e_gym", "search_r1"):
        found = compare(preset, "load_balance")
        errors = [abs(each.error) for each in found]
        chosen = min(found, key=lambda each: each.predicted_s)
        lost = chosen.simulated_s / min(each.simulated_s for each in found) - 1
        table.append([f"`{preset}`", percent(fmean(errors)), percent(max(errors)), percent(lost)])
        worst = max(worst, *errors)
    return Result(
        "planner_steps",
        command="python -m benchmarks.studies planner_steps",
        hardware=f"It simulates Qwen3-14B on {len(SPLITS)} splits of 48 A800, each on one seed.",
        inputs=hashes([str(EXPERIMENT), "benchmarks/studies/planner_accuracy.py", *SIMULATOR]),
        values={"worst_error": percent(worst)},
        tables={"workloads": table},
    )


def compare(
    preset: str,
    router: str,
    splits: Splits = SPLITS,
    *,
    steps: int = 33,
    sets: Sequence[str] = (),
) -> list[Compared]:
    """Predict and simulate each split."""
    found: list[Compared] = []
    model: StepModel | None = None
    for train_gpus, replicas in splits:
        resolved = experiment_with(preset, router, train_gpus, replicas, steps, sets)
        if model is None:
            played = steps * resolved.experiment.batch_size
            model = StepModel(problem_of(resolved), workload_sizes(resolved, played))
        plan = configured_plan(resolved.experiment)
        assert plan is not None
        found.append(Compared(plan, model.predict(plan).step_s, simulated_step_s(resolved)))
    return found


def summary(found: Sequence[Compared]) -> str:
    """Rank correlation, errors, and what choosing by prediction costs."""
    predicted, simulated = (
        np.array([getattr(each, name) for each in found]) for name in ("predicted_s", "simulated_s")
    )
    errors = predicted / simulated - 1
    lost = simulated[predicted.argmin()] / simulated.min() - 1
    return (
        f"rank correlation {spearmanr(predicted, simulated)[0]:.3f}, signed error {errors.mean():+.1%}, absolute "
        f"{abs(errors).mean():.1%}, the best by prediction is {lost:.1%} slower than the best"
    )


def simulated_step_s(resolved: Resolved) -> float:
    """Mean time between the ends of train steps once the pipeline is full."""
    ends_s: list[float] = []

    def note(step: Step) -> None:
        if isinstance(step.event, TrainStepFinished):
            ends_s.append(step.now_s)

    make_driver(resolved, build_backend(resolved), note).run()
    return (ends_s[-1] - ends_s[SETTLED - 1]) / (len(ends_s) - SETTLED)


def experiment_with(
    preset: str, router: str, train_gpus: int, replicas: Mapping[int, int], steps: int, sets: Sequence[str]
) -> Resolved:
    document = load_document(EXPERIMENT)
    has_limit = any(each.name == "max_queue_length" for each in fields(find_policy("routing", router).config))
    limit = {"max_queue_length": 100} if has_limit else {}
    settings: dict[str, Any] = {
        "workload": {"kind": "preset", "preset": preset, "num_prompts": 640},
        "total_steps": steps,
        "train_gpus": train_gpus,
        "heterogeneous_rollout.instances": [{"tp": tp, "count": count} for tp, count in replicas.items()],
        "heterogeneous_rollout.scheduling": {"scheduler_type": router, **limit},
    }
    apply_overrides(document, settings, "benchmark")
    apply_sets(document, sets)
    return resolve(document, {"sim": SimConfig})


if __name__ == "__main__":
    sys.exit(main())
