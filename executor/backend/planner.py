"""The real backend's `PlannerPort`, which runs the GPU allocation solver for the controller.

The solver runs in a subprocess, so that it never blocks request routing. The subprocess reads a pure function and
its argument from stdin, writes the result to stdout, both pickled, and exits. A supervisor kills it on
cancellation or if the driver dies. It is not for interactive use:

    python -m executor.backend.planner
"""

import asyncio
import os
import pickle
import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeAlias

from executor.system.clock import WallClock
from executor.system.launchers.local import guarded
from libra.core.actions import SolvePlan
from libra.core.errors import PolicyError, UserError
from libra.core.events import ActionFailed
from libra.core.ids import ActionId, FailureKind
from libra.core.ports import Emit, Solution, Solve
from libra.usercode.shadowing import module_command

SOLVE_LIMIT_S: Final = 600.0
"""The solver's timeout. A plan that took longer would be out of date."""
_ORPHAN_GRACE_S: Final = 1.0

Apart: TypeAlias = Callable[[Solve, SolvePlan], Awaitable[Solution]]


async def solve_apart(solve: Solve, action: SolvePlan) -> Solution:
    """Run `solve(action)` in a subprocess and return the solution.

    Raises:
        UserError: If `solve` raises it.
        PolicyError: If `solve` fails in any other way.
    """
    process = await asyncio.create_subprocess_exec(
        *guarded(module_command(sys.executable, "executor.backend.planner"), _ORPHAN_GRACE_S),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        answer, stderr_output = await process.communicate(pickle.dumps((solve, action)))
    finally:
        if process.returncode is None:  # Cancelled. The supervisor kills the remaining processes.
            process.terminate()
            await process.communicate()  # `wait` would never return with a full pipe.
    if process.returncode:
        lines = stderr_output.decode(errors="replace").strip().splitlines() or ["it said nothing"]
        raise PolicyError(f"the solver ended with status {process.returncode}: {lines[-1]}")
    found, refusal = pickle.loads(answer)
    if refusal:
        raise UserError(refusal)
    return found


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


def main() -> int:
    """Read a pickled solver and request from stdin, and write the pickled result to stdout."""
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # Keep the solver's prints out of the result.
    solve, action = pickle.load(sys.stdin.buffer)
    answer: tuple[Any, str]
    try:
        answer = solve(action), ""
    except UserError as error:
        answer = None, str(error)
    with answers:
        pickle.dump(answer, answers)
    return 0


if __name__ == "__main__":
    sys.exit(main())
