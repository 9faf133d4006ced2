"""The solver in simulated time: asked at once, answered after as long as it is said to take. The `PlannerPort`.

What it takes on this machine never counts, so a run stays the same to the byte.
"""

from libra.core.actions import SolvePlan
from libra.core.errors import UserError
from libra.core.events import ActionFailed
from libra.core.ids import ActionId, FailureKind
from libra.core.ports import Emit, Solve
from sim.model.clock import Clock, to_ticks


class SimPlanner:
    """See the module. solve: None where the experiment plans nothing. solve_s: simulated seconds of each answer."""

    def __init__(self, clock: Clock, solve: Solve | None, solve_s: float, emit: Emit) -> None:
        self._clock = clock
        self._solve = solve
        self._solve_s = solve_s
        self._emit = emit

    def solve(self, action_id: ActionId, action: SolvePlan) -> None:
        """See `PlannerPort`."""
        if self._solve is None:
            self._emit(ActionFailed(action_id, FailureKind.REFUSED, "this run has no solver"))
            return
        try:
            answer = self._solve(action).event(action_id, self._solve_s)
        except UserError as error:
            answer = ActionFailed(action_id, FailureKind.REFUSED, str(error))
        self._clock.call_later(to_ticks(self._solve_s), lambda: self._emit(answer))
