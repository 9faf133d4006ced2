"""Polls Slurm while a submitted job lives, and outlasts a short outage of its controller."""

import math
import time
from collections.abc import Callable, Iterator
from numbers import Real
from typing import Final, TypeVar

from libra.core.errors import UserError
from libra.system.slurm import commands

_Answer = TypeVar("_Answer")

ENDED_STATES: Final = frozenset(
    "BOOT_FAIL CANCELLED COMPLETED DEADLINE FAILED NODE_FAIL OUT_OF_MEMORY PREEMPTED TIMEOUT".split()  # noqa: SIM905
)
"""Final states (squeue's manual page, JOB STATE CODES)."""
_POLL_S: Final = (0.5, 15.0)
"""At first and at most: a short job ends promptly, and a long one spares a controller that many users share."""
_OUTAGE_S: Final = 600.0
"""How long Slurm's controller may be away, as for a restart."""


class NeverStarts(UserError):
    """Slurm keeps a job pending for a reason that waiting does not remove."""


def require_slurm() -> None:
    """Raise UserError unless jobs can be submitted from this machine."""
    if not commands.is_here():
        raise UserError(
            "backend='slurm': there is no sbatch here; start on a login node, or leave backend= out"
        )


def poll(ask: Callable[[], _Answer], goes_on: str, timeout_s: float | None = None) -> Iterator[_Answer]:
    """Yield the answers of `ask` without end, with growing pauses. A UserError from it counts as an outage.

    Raises TimeoutError, NeverStarts, and UserError if Slurm stays silent. goes_on: what both say of the job.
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
    """Poll until the job has ended. No exception ends the job. reopen: the call that returns its handle.

    Raises TimeoutError, NeverStarts, and UserError if Slurm stays silent.
    """
    if timeout_s is not None and not (isinstance(timeout_s, Real) and timeout_s >= 0):
        shown = " ".join(repr(timeout_s).split())
        raise UserError(
            "give a number of seconds, or None to wait without limit", place=f"timeout_s={shown:.80}"
        )
    goes_on = f"{name} continues; {reopen} returns it, to wait() or cancel()"
    try:
        for active in poll(is_active, goes_on, timeout_s):
            if not active:
                return
    except KeyboardInterrupt as interrupt:
        interrupt.add_note(goes_on)
        raise
