"""Runs the GPU allocation solver in a subprocess, so that it never blocks request routing.

The subprocess reads a pure function and its argument from stdin, writes the result to stdout, both pickled,
and exits. A supervisor kills it on cancellation or if the driver dies. It is not for interactive use:

    python -m executor.backend.solving
"""

import asyncio
import os
import pickle
import sys
from typing import Any, Final

from executor.system.launchers.local import guarded
from libra.core.actions import SolvePlan
from libra.core.errors import PolicyError, UserError
from libra.core.ports import Solution, Solve
from libra.usercode.shadowing import module_command

_ORPHAN_GRACE_S: Final = 1.0


async def solve_apart(solve: Solve, action: SolvePlan) -> Solution:
    """Run `solve(action)` in a subprocess and return the solution.

    Raises:
        UserError: If `solve` raises it.
        PolicyError: If `solve` fails in any other way.
    """
    process = await asyncio.create_subprocess_exec(
        *guarded(module_command(sys.executable, "executor.backend.solving"), _ORPHAN_GRACE_S),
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
