"""Short simulations of the analytical model's best plans, for `plan --simulate`."""

import sys
import time
from math import isfinite
from typing import Any, Final

from libra.config.planning import plan_settings
from libra.config.resolved import Resolved, to_plain
from libra.planner.evaluation import NUM_STEPS, simulated
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.search import Solution
from libra.planner.step_model import StepModel
from sim.results.text import columns_of_text
from sim.runner.evaluation.steps import StepSimulator

MAX_PLAN: Final = 90
"""The maximum width of a plan's description in a table, in characters."""


def simulate(
    resolved: Resolved, problem: Problem, sizes: TrajectorySizes, solution: Solution, current: Plan | None
) -> dict[str, Any]:
    """Call `simulate_best`, and return only the content for the JSON output."""
    return simulate_best(resolved, problem, sizes, solution, current)[1]


def simulate_best(
    resolved: Resolved, problem: Problem, sizes: TrajectorySizes, solution: Solution, current: Plan | None
) -> tuple[Plan, dict[str, Any]]:
    """Simulate the solver's best plans and the `current` one, and print their step times.

    The predicted best plan wins unless another simulates faster by more than `evaluate_min_gain_ratio`. A
    run's planner makes the same choice if `evaluate_turns` is set.

    Returns:
        The winning plan, and all results as a dict for the JSON output.
    """
    cluster = {
        "cluster.num_nodes": problem.num_nodes,
        "cluster.gpus_per_node": problem.gpus_per_node,
        "colocate": False,
    }
    began_s = time.process_time()
    plans = (*solution.best, *(() if current is None else (current,)))
    found = simulated(StepSimulator(resolved, cluster), plans, sizes)
    cpu_s = time.process_time() - began_s
    model = StepModel(problem, sizes)
    # `problem` may assume a different layout for the current plan's replicas, so reuse its prediction.
    known = {current: solution.current}
    predicted_s = [(known.get(plan) or model.predict(plan)).step_s for plan in found.plans]
    ratio = resolved.experiment.global_resource_planner.evaluate_min_gain_ratio
    choice = found.plans.index(found.choice(ratio))
    order = sorted(range(len(found.plans)), key=found.step_s.__getitem__)
    rows = [[str(found.plans[i]), f"{found.step_s[i]:,.1f}", f"{predicted_s[i]:,.1f}"] for i in order]
    print(
        *columns_of_text([["plan", "simulated s", "predicted s"], *rows], left=1, max_cell=MAX_PLAN), sep="\n"
    )
    if choice:
        print(f"simulation takes another plan: {found.plans[choice]}")
    else:
        print(f"the best plan stands: none simulates more than {ratio:.0%} faster (evaluate_min_gain_ratio)")
    print(
        f"{len(found.plans)} plans simulated for {NUM_STEPS} train steps in {cpu_s:.1f} CPU s",
        file=sys.stderr,
    )
    return found.plans[choice], {
        "num_steps": NUM_STEPS,
        "cpu_s": cpu_s,
        "choice": choice,
        "plans": [
            {
                "plan": plan_content(plan),
                "settings": plan_settings(plan),
                "predicted_step_s": predicted_s[i],
                "simulated_step_s": found.step_s[i] if isfinite(found.step_s[i]) else None,
            }
            for i, plan in enumerate(found.plans)
        ],
    }


def plan_content(plan: Plan) -> dict[str, Any]:
    """Convert a plan to a JSON-serializable dict."""
    return {"train_gpus": plan.train_gpus, "rollout_gpus": plan.rollout_gpus, **to_plain(plan)}
