"""Polls Slurm until a job ends, tolerating short outages of the Slurm controller."""

import math
import time
from collections.abc import Callable, Iterator
from numbers import Real
from typing import Final

from libra.core.errors import UserError
from libra.system.slurm import commands

ENDED_STATES: Final = frozenset(
    "BOOT_FAIL CANCELLED COMPLETED DEADLINE FAILED NODE_FAIL OUT_OF_MEMORY PREEMPTED TIMEOUT".split()  # noqa: SIM905
)
"""The terminal job states (see JOB STATE CODES in `man squeue`)."""
_POLL_S: Final = (0.5, 15.0)
"""The initial and maximum poll intervals. Short jobs return promptly, and long ones spare the shared controller."""
_OUTAGE_S: Final = 600.0
"""The longest tolerated outage of the Slurm controller, such as a restart."""


class NeverStarts(UserError):
    """Raised if a Slurm job is pending for a permanent reason, so that it can never start."""


def require_slurm() -> None:
    """Raise UserError unless jobs can be submitted from this machine."""
    if not commands.is_here():
        raise UserError(
            "backend='slurm': there is no sbatch here; start on a login node, or leave backend= out"
        )


def poll[AnswerT](
    ask: Callable[[], AnswerT], goes_on: str, timeout_s: float | None = None
) -> Iterator[AnswerT]:
    """Call `ask` repeatedly at growing intervals and yield its results.

    The iterator never ends by itself.

    Args:
        ask: A Slurm query. A `UserError` from it counts as an outage, but `NeverStarts` propagates.
        goes_on: A note about the job, appended to timeout and outage errors.

    Raises:
        TimeoutError: After `timeout_s`.
        UserError: If an outage lasts too long.
    """
    answered_s = time.monotonic()
    deadline_s = math.inf if timeout_s is None else answered_s + timeout_s
    pause_s, longest_s = _POLL_S
    while True:
        try:
            yield ask()
            answered_s = time.monotonic()
        except NeverStarts:
            raise
        except UserError as error:
            if time.monotonic() - answered_s > _OUTAGE_S:
                raise UserError((error, f"; {goes_on}")) from None
        if (left_s := deadline_s - time.monotonic()) <= 0:
            raise TimeoutError(f"not ended after {timeout_s:g} s: {goes_on}")
        time.sleep(min(pause_s, left_s))
        pause_s = min(1.1 * pause_s, longest_s)


def wait_while(is_active: Callable[[], bool], timeout_s: float | None, name: str, reopen: str) -> None:
    """Poll until a Slurm job has ended. An exception stops the wait, but never the job.

    Args:
        reopen: The Python call that returns the job's handle, shown in error messages.

    Raises:
        TimeoutError: After `timeout_s`.
        UserError: If Slurm stays unreachable, or the job can never start (`NeverStarts`).
    """
    if timeout_s is not None and not (isinstance(timeout_s, Real) and timeout_s >= 0):
        shown = " ".join(repr(timeout_s).split())
        raise UserError(
            "give a number of seconds, or None to wait without limit", place=f"timeout_s={shown:.80}"
        )
    job_note = f"{name} continues; {reopen} returns it, to wait() or cancel()"
    try:
        for active in poll(is_active, job_note, timeout_s):
            if not active:
                return
    except KeyboardInterrupt as interrupt:
        interrupt.add_note(job_note)
        raise
