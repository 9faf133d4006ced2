"""Checks the planner's best candidate plans by simulating a few train steps of each.

The analytical step time model approximates only three kinds of router and no custom policy, whereas a
simulation runs the actual policies. But a short simulation of long-tailed trajectories is noisy, so when the
model is right, the plan that simulates fastest is often a worse one. The model's choice is therefore kept
unless another plan is faster by `min_gain_ratio` (docs/reference/planner.md has the numbers).

The simulation budget is counted in agent turns rather than seconds. The number of simulated plans thus does
not depend on the machine's speed, and neither does the run.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, isfinite
from typing import Final, Protocol

from libra.core.errors import PolicyError, UserError
from libra.core.invariants import InvariantViolation
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Plan, Problem
from libra.planner.search import Solution, solve

NUM_STEPS: Final = 24
"""The number of train steps to simulate per plan, including pipeline warm-up. With half as many, noise
decides the outcome despite `min_gain_ratio` (docs/reference/planner.md).
"""

CHECK_TURNS: Final = 2_000_000
"""The most agent turns for checking one plan against the current one, unless a search may simulate more. They
take about 200 s, a third of a real run's limit for an answer.
"""


class Evaluator(Protocol):
    """The interface through which the planner simulates candidate plans.

    The simulator implements it, and `libra` has no other knowledge of the simulator.
    """

    def __call__(
        self, plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int, train_scale: float = 1.0
    ) -> Sequence[float]:
        """Simulate each plan for `num_steps` train steps and return its mean step time in seconds.

        All plans get the same trajectories, modelled on `sizes`, and the result is deterministic. A plan that
        cannot finish gets infinity.

        Args:
            train_scale: A multiplier for the simulated training time.

        Raises:
            UserError: If a plan cannot be simulated.
        """
        ...


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Settings for checking the planner's best GPU allocations (plans) by simulation.

    An analytical model ranks the plans first. Its top choice is kept unless another simulates clearly faster.

    Attributes:
        max_turns: The budget of simulated agent turns for all plans of one search.
        min_gain_ratio: The fraction of the top choice's simulated step time that another plan must save to
            replace it.
    """

    evaluate: Evaluator
    max_turns: int
    min_gain_ratio: float


@dataclass(frozen=True, slots=True)
class Simulated:
    """Candidate plans and their simulated step times. The first plan is the one predicted to be best."""

    plans: tuple[Plan, ...]
    step_s: tuple[float, ...]

    def step_under(self, plan: Plan) -> float:
        """Return the simulated step time of `plan`, in seconds."""
        return self.step_s[self.plans.index(plan)]

    def choice(self, min_gain_ratio: float) -> Plan:
        """Return the fastest simulated plan if it beats the first by `min_gain_ratio`, else the first.

        The first plan is the one that the analytical model predicted to be best.
        """
        best_s = min(self.step_s)
        is_better = best_s < (1.0 - min_gain_ratio) * self.step_s[0]
        return self.plans[self.step_s.index(best_s) if is_better else 0]


def turns_of_a_plan(problem: Problem, sizes: TrajectorySizes) -> float:
    """Estimate the maximum number of agent turns needed to simulate one plan.

    This includes the batches that the staleness bound allows to be in flight when the last step ends. Without
    weight sync there is no bound, and the simulation's own length limits them.
    """
    num_batches = NUM_STEPS + min(problem.batches_ahead, NUM_STEPS)
    return num_batches * problem.batch_size * float(sizes.num_turns.mean())


def simulated(evaluate: Evaluator, plans: Sequence[Plan], sizes: TrajectorySizes) -> Simulated:
    """Simulate each distinct plan and return the step times. List the plan predicted to be best first.

    Raises:
        UserError: If no plan completes `NUM_STEPS` train steps.
    """
    plans = tuple(dict.fromkeys(plans))
    step_s = tuple(evaluate(plans, sizes, NUM_STEPS))
    if not isfinite(min(step_s)):
        raise UserError(f"no plan of {len(plans)} gets {NUM_STEPS} train steps done in simulation")
    return Simulated(plans, step_s)


def check(
    problem: Problem, sizes: TrajectorySizes, plans: tuple[Plan, Plan], evaluation: Evaluation | None
) -> Simulated:
    """Simulate the step times of two GPU allocation plans: a candidate, then the current plan.

    Raises:
        UserError: If there is no simulator, the job is too large for it, or a simulation fails.
    """
    if evaluation is None:
        raise UserError("this run has no simulator to check the plan")
    turns = ceil(len(plans) * turns_of_a_plan(problem, sizes))
    if turns > max(CHECK_TURNS, evaluation.max_turns):
        raise UserError(
            f"checking the plan takes {turns:,} simulated turns",
            key="global_resource_planner.evaluate_turns",
            fix="allow that many",
        )
    try:
        found = simulated(evaluation.evaluate, plans, sizes)
    except (
        PolicyError,
        InvariantViolation,
    ) as error:  # A policy may need more than the drawn trajectories have.
        raise UserError(f"the simulation of {plans[0]} failed: {error}") from None
    if not isfinite(max(found.step_s)):
        slowest = found.plans[found.step_s.index(max(found.step_s))]
        raise UserError(f"{slowest} does not get {NUM_STEPS} train steps done in simulation")
    return found


def solve_and_simulate(
    problem: Problem, sizes: TrajectorySizes, current: Plan | None, evaluation: Evaluation | None
) -> tuple[Solution, Simulated | None]:
    """Search with the step time model, then simulate the best plans and the current one.

    Returns:
        The model's solution and the simulation results. The results are None if `evaluation` is None or its
            budget covers fewer than two plans.

    Raises:
        UserError: If no plan is feasible, or the simulation fails.
    """
    num_plans = 0 if evaluation is None else int(evaluation.max_turns / turns_of_a_plan(problem, sizes))
    if evaluation is None or num_plans < 2:
        return solve(problem, sizes, current), None
    beside = () if current is None else (current,)
    solution = solve(problem, sizes, current, num_best=num_plans - len(beside))
    return solution, simulated(evaluation.evaluate, (*solution.best, *beside), sizes)
