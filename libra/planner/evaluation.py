"""Simulation in the loop of the search: the model's best plans are played for a while before one of them is taken.

The model of a step knows three ways in which routers share trajectories and no policy of anybody's own; a simulation
runs them all. But a few steps with long tails are a noisy measure: where the model is right, the plan that happens to
simulate fastest is often a worse one. So the model's choice stands unless another plan is faster by `min_gain_ratio`
(docs/reference/planner.md has the figures).

What simulating may cost is counted in turns, never in seconds: how many plans are simulated follows from the budget
and the history alone, so a run stays the same to the byte on any machine.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Final, Protocol

from libra.core.errors import UserError
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.search import Solution, solve

NUM_STEPS: Final = 24
"""Train steps that each plan is simulated for, the filling of the pipeline included. With half of them noise decides,
in spite of `min_gain_ratio` (docs/reference/planner.md)."""


class Evaluator(Protocol):
    """Plays plans. Only a simulator can: the port is implemented there, and `libra` knows nothing else of it."""

    def __call__(self, plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int) -> Sequence[float]:
        """Mean seconds of a train step under each plan, in so many steps with trajectories like these, the same ones
        for all; inf for a plan under which they do not come to their end.

        The same arguments give the same seconds. Raises UserError for a plan that cannot be played.
        """
        ...


@dataclass(frozen=True, slots=True)
class Evaluation:
    """How a search simulates. max_turns: of all plans of one search together. min_gain_ratio: see the module."""

    evaluate: Evaluator
    max_turns: int
    min_gain_ratio: float


@dataclass(frozen=True, slots=True)
class Simulated:
    """Plans that were simulated, the model's choice first, and the seconds of a step under each."""

    plans: tuple[Plan, ...]
    step_s: tuple[float, ...]

    def step_under(self, plan: Plan) -> float:
        """Seconds of a step under one of them."""
        return self.step_s[self.plans.index(plan)]

    def choice(self, min_gain_ratio: float) -> Plan:
        """Which one to take; see the module."""
        best_s = min(self.step_s)
        is_better = best_s < (1.0 - min_gain_ratio) * self.step_s[0]
        return self.plans[self.step_s.index(best_s) if is_better else 0]


def turns_of_a_plan(problem: Problem, sizes: TrajectorySizes, num_steps: int = NUM_STEPS) -> float:
    """Turns that simulating one plan takes at most: when the last step ends, batches that staleness has let begin are
    under way."""
    num_batches = num_steps + problem.batches_ahead
    return num_batches * problem.batch_size * float(sizes.num_turns.mean())


def simulated(
    evaluate: Evaluator, plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int = NUM_STEPS
) -> Simulated:
    """Simulate these plans, the model's choice first; a plan that is there twice counts once.

    Raises UserError where trajectories come to their end under none of them.
    """
    plans = tuple(dict.fromkeys(plans))
    step_s = tuple(evaluate(plans, sizes, num_steps))
    if not isfinite(min(step_s)):
        raise UserError(f"no plan of {len(plans)} gets {num_steps} train steps done in simulation")
    return Simulated(plans, step_s)


def solve_and_simulate(
    problem: Problem, sizes: TrajectorySizes, current: Plan | None, evaluation: Evaluation | None
) -> tuple[Solution, Simulated | None]:
    """What the model finds, and what simulation says of its best plans and of the present one.

    None without an evaluation, or where its budget is not enough for two plans. Raises UserError, as `solve` does.
    """
    num_plans = 0 if evaluation is None else int(evaluation.max_turns / turns_of_a_plan(problem, sizes))
    if evaluation is None or num_plans < 2:
        return solve(problem, sizes, current), None
    beside = () if current is None else (current,)
    solution = solve(problem, sizes, current, num_best=num_plans - len(beside))
    return solution, simulated(evaluation.evaluate, (*solution.best, *beside), sizes)
