"""The real backend's `PlannerPort`, which runs the GPU allocation solver for the controller."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeAlias

from executor.backend.solving import solve_apart
from executor.system.clock import WallClock
from libra.core.actions import SolvePlan
from libra.core.errors import PolicyError, UserError
from libra.core.events import ActionFailed
from libra.core.ids import ActionId, FailureKind
from libra.core.ports import Emit, Solution, Solve

SOLVE_LIMIT_S: Final = 600.0
"""The solver's timeout. A plan that took longer would be out of date."""

Apart: TypeAlias = Callable[[Solve, SolvePlan], Awaitable[Solution]]


class RealPlanner:
    """Runs the GPU allocation solver in the background and emits the result as an event.

    A solver that fails or takes too long does not end the run, which then keeps its GPU allocation.

    Args:
        solve: The solver, or None if planning is disabled.
        apart: Runs the solver without blocking the event loop.
    """

    def __init__(
        self,
        solve: Solve | None,
        clock: WallClock,
        emit: Emit,
        spawn: Callable[[Coroutine[Any, Any, None], str], Any],
        apart: Apart = solve_apart,
    ) -> None:
        self._solve = solve
        self._clock = clock
        self._emit = emit
        self._spawn = spawn
        self._apart = apart

    def solve(self, action_id: ActionId, action: SolvePlan) -> None:
        """Start searching for a GPU allocation plan, or emit `ActionFailed` if there is no solver."""
        if self._solve is None:
            self._emit(ActionFailed(action_id, FailureKind.REFUSED, "this run has no solver"))
            return
        self._spawn(self._run_solver(self._solve, action_id, action), "search for a plan")

    async def _run_solver(self, solve: Solve, action_id: ActionId, action: SolvePlan) -> None:
        started_s = self._clock.now_s()
        try:
            async with asyncio.timeout(SOLVE_LIMIT_S):
                solution = await self._apart(solve, action)
        except TimeoutError:
            message = f"no plan within {SOLVE_LIMIT_S:g} s"
            self._emit(ActionFailed(action_id, FailureKind.TIMEOUT, message))
        except UserError as error:
            self._emit(ActionFailed(action_id, FailureKind.REFUSED, str(error)))
        except (PolicyError, OSError) as error:  # The solver's process crashed, or did not start.
            self._emit(ActionFailed(action_id, FailureKind.ENGINE_ERROR, str(error)))
        else:
            self._emit(solution.event(action_id, self._clock.now_s() - started_s))
