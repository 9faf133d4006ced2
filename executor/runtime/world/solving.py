"""A search for a plan in a process of its own, so that the loop that routes never waits for it.

The process is given the pure function and what is asked of it by pickle, answers likewise, and ends. It runs under a
guard, as all processes do: cancelled, or with its driver gone, it is gone too.

    python -m executor.runtime.world.solving        (stdin and stdout are pickles; nothing for a person)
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
from libra.system._usercode.shadowing import module_command

_ORPHAN_GRACE_S: Final = 1.0


async def solve_apart(solve: Solve, action: SolvePlan) -> Solution:
    """`solve(action)`. Raises UserError as it does, and PolicyError for anything else that it raises."""
    process = await asyncio.create_subprocess_exec(
        *guarded(module_command(sys.executable, "executor.runtime.world.solving"), _ORPHAN_GRACE_S),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        answer, said = await process.communicate(pickle.dumps((solve, action)))
    finally:
        if process.returncode is None:  # cancelled: the guard ends the rest
            process.terminate()
            await process.communicate()  # `wait` would never return with a full pipe.
    if process.returncode:
        lines = said.decode(errors="replace").strip().splitlines() or ["it said nothing"]
        raise PolicyError(f"the solver ended with status {process.returncode}: {lines[-1]}")
    found, refusal = pickle.loads(answer)
    if refusal:
        raise UserError(refusal)
    return found


def main() -> int:
    """The process itself."""
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # what the function prints is no answer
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
