"""What simulating the model's best plans is worth: which one each way of choosing takes, and how fast that one is.

    python -m benchmarks.studies.planner_evaluation [--presets r2e_gym] [--routers la_mlfq,cmlfq,length_aware]
    [--plans 6]
                                            [--seeds 1] [--simulated-steps 24] [--steps 33] [--set KEY.PATH=VALUE]

As a run would, the search gets 1,024 trajectories and simulates its best plans on trajectories drawn from them. Then
the plans that were chosen are played on other trajectories of the same workload, for `--steps` train steps. Takes
about 5 CPU seconds for each plan that is simulated, and as many for each that is played.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from benchmarks.studies.planner_accuracy import experiment_with, simulated_step_s
from libra.config.document import apply_overrides
from libra.config.planning import plan_settings, problem_of, workload_sizes
from libra.config.resolve import Resolved, resolve
from libra.planner.evaluation import NUM_STEPS, simulated, turns_of_a_plan
from libra.planner.plan import Plan
from libra.planner.search import solve
from libra.workloads.table import Floats
from sim.model.config import SimConfig
from sim.runner.evaluation.steps import StepSimulator

HISTORY: Final = 1024
"""Trajectories: what `global_resource_planner.max_history` leaves of them."""

OTHER_SEED: Final = 1000
"""Added to the seed for the workload that plans are played on."""


@dataclass(frozen=True)
class Chosen:
    """The simulated step times of three plans, and the turns and CPU seconds that simulating took.

    The plans are the model's choice, the fastest plan in simulation, and the one of these two that is taken.
    """

    model_s: float
    fastest_s: float
    taken_s: float
    turns: float
    cpu_s: float


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.studies.planner_evaluation", description="What simulating plans is worth."
    )
    parser.add_argument("--presets", default="r2e_gym")
    parser.add_argument("--routers", default="la_mlfq,cmlfq,length_aware")
    parser.add_argument("--plans", type=int, default=6)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--simulated-steps", type=int, default=NUM_STEPS)
    parser.add_argument("--steps", type=int, default=33)
    parser.add_argument("--set", action="append", default=[], dest="sets", metavar="KEY.PATH=VALUE")
    args = parser.parse_args()
    for preset in args.presets.split(","):
        for router in args.routers.split(","):
            steps = (args.simulated_steps, args.steps)
            every = [choose(preset, router, args.plans, seed, steps, args.sets) for seed in range(args.seeds)]
            print(f"{preset}, {router}: {summary(every)}", flush=True)
    return 0


def choose(
    preset: str, router: str, num_plans: int, seed: int, steps: tuple[int, int], sets: Sequence[str] = ()
) -> Chosen:
    """Choose a plan in each way, and play it. steps: simulated, and played."""
    resolved = experiment_with(preset, router, 32, {4: 2, 2: 4}, steps[1], [f"seed={seed}", *sets])
    problem, sizes = problem_of(resolved), workload_sizes(resolved, HISTORY)
    best = solve(problem, sizes, num_best=num_plans).best
    began_s = time.process_time()
    found = simulated(StepSimulator(resolved), best, sizes, steps[0])
    cpu_s = time.process_time() - began_s
    played: dict[Plan, float] = {}
    chosen = (
        best[0],
        found.choice(0.0),
        found.choice(resolved.experiment.global_resource_planner.evaluate_min_gain_ratio),
    )
    for plan in dict.fromkeys(chosen):
        played[plan] = simulated_step_s(_with(resolved, plan, seed + OTHER_SEED))
    turns = len(best) * turns_of_a_plan(problem, sizes, steps[0])
    model_s, fastest_s, taken_s = [played[plan] for plan in chosen]
    return Chosen(model_s, fastest_s, taken_s, turns, cpu_s)


def summary(every: Sequence[Chosen]) -> str:
    """Gains over the model's choice, mean and each, and what they cost."""
    model_s, fastest_s, taken_s = (
        np.array([getattr(each, name) for each in every]) for name in ("model_s", "fastest_s", "taken_s")
    )
    turns, cpu_s = (np.mean([getattr(each, name) for each in every]) for name in ("turns", "cpu_s"))
    return (
        f"model's choice {model_s.mean():.1f} s; the fastest in simulation gains {_gains(model_s, fastest_s)}, "
        f"the plan that is taken {_gains(model_s, taken_s)}; {turns:,.0f} turns, {cpu_s:.0f} CPU s"
    )


def _gains(model_s: Floats, chosen_s: Floats) -> str:
    gains = 1 - chosen_s / model_s
    return f"{gains.mean():+.1%} ({' '.join([f'{gain:+.1%}' for gain in gains])})"


def _with(resolved: Resolved, plan: Plan, seed: int) -> Resolved:
    document = resolved.document.copy()
    apply_overrides(document, {**plan_settings(plan), "seed": seed}, "benchmark")
    return resolve(document, {"sim": SimConfig})


if __name__ == "__main__":
    sys.exit(main())
