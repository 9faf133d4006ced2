"""A simulation-based choice between the best disaggregated plan and the colocated plans."""

import sys
from math import inf
from typing import Any

from libra.config.resolved import Resolved
from libra.core.errors import UserError
from libra.planner.evaluation import NUM_STEPS
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem
from sim.cli._plans.candidates import colocated_candidates, promising
from sim.cli._plans.colocated_plans import Option
from sim.runner.evaluation.steps import StepSimulator


def fastest_simulated(
    count: int,
    resolved: Resolved,
    problem: Problem,
    sizes: TrajectorySizes,
    options: list[Option],
    content: dict[str, Any],
) -> Option:
    """Return the plan that simulates fastest, among `options` and up to `count` more colocated plans.

    The simulated step times are printed.

    Args:
        content: The dict for the `--json` output, to which the times are added. A disaggregated option is not
            simulated again, and its time is read from this dict.

    Raises:
        UserError: If no plan completes its simulation.
    """
    options = [*options, *_further_options(problem, sizes, options, count)]
    steps_s = [
        _colocated_step_s(resolved, problem, sizes, each) if each.is_colocated else _split_step_s(content)
        for each in options
    ]
    timed = [(each, seconds) for each, seconds in zip(options, steps_s, strict=True) if seconds < inf]
    if not timed:
        raise UserError(
            f"no plan gets {NUM_STEPS} train steps done in simulation; --simulate 0 plans without it"
        )
    print("simulated:", *(f"{seconds:9,.1f} s  {each.name}" for each, seconds in timed), sep="\n")
    content["simulated_options"] = [
        {"name": each.name, "settings": each.settings, "simulated_step_s": seconds} for each, seconds in timed
    ]
    return min(timed, key=lambda pair: pair[1])[0]


def _further_options(
    problem: Problem, sizes: TrajectorySizes, options: list[Option], count: int
) -> list[Option]:
    known = {each.plan for each in options if each.is_colocated}
    candidates = colocated_candidates(problem, sizes, count)
    timed = [(plan, each.step_s) for plan, each in candidates.items() if plan not in known]
    plans = promising(timed, min(each.prediction.step_s for each in options))
    return [Option(f"colocated, {plan}", plan, candidates[plan], {"colocate": True}) for plan in plans]


def _split_step_s(content: dict[str, Any]) -> float:
    splits = content["simulated"]
    return splits["plans"][splits["choice"]]["simulated_step_s"]


def _colocated_step_s(resolved: Resolved, problem: Problem, sizes: TrajectorySizes, option: Option) -> float:
    cluster = {"cluster.num_nodes": problem.num_nodes, "cluster.gpus_per_node": problem.gpus_per_node}
    try:
        return StepSimulator(resolved, cluster | option.further)([option.plan], sizes, NUM_STEPS)[0]
    except UserError as error:  # The planner's memory model is coarser than the job's validation.
        print(f"note: {option.plan} cannot run: {error}", file=sys.stderr)
        return inf
