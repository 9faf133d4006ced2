"""The simulator's `PlannerPort`, which gives the resource planner's solver a fixed simulated latency."""

from libra.core.actions import SolvePlan
from libra.core.errors import UserError
from libra.core.events import ActionFailed
from libra.core.ids import ActionId, FailureKind
from libra.core.ports import Emit, Solve
from sim.engine.clock import Clock, to_ticks


class SimPlanner:
    """Runs the plan solver immediately, and delivers its result after a fixed simulated delay.

    The solver's wall-clock time is ignored, so runs are reproducible byte for byte.

    Args:
        solve: The solver, or None if the experiment does no planning.
        solve_s: The simulated seconds that each solve takes.
    """

    def __init__(self, clock: Clock, solve: Solve | None, solve_s: float, emit: Emit) -> None:
        self._clock = clock
        self._solve = solve
        self._solve_s = solve_s
        self._emit = emit

    def solve(self, action_id: ActionId, action: SolvePlan) -> None:
        """Solve for a resource plan, and emit `PlanReady`, or `ActionFailed` if there is no solver or plan."""
        if self._solve is None:
            self._emit(ActionFailed(action_id, FailureKind.REFUSED, "this run has no solver"))
            return
        try:
            answer = self._solve(action).event(action_id, self._solve_s)
        except UserError as error:
            answer = ActionFailed(action_id, FailureKind.REFUSED, str(error))
        self._clock.call_later(to_ticks(self._solve_s), lambda: self._emit(answer))
