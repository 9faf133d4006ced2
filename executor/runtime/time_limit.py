"""The time that remains of a run's Slurm allocation."""

import asyncio
import math
from collections.abc import Callable
from typing import Final

_POLL_S: Final = 300.0
"""The interval between queries to Slurm, since an administrator may change the limit."""


class TimeLimit:
    """A countdown to the end of the allocation, which is infinite until the first `refresh`.

    Args:
        look_up_s: Returns the remaining time, and may block.
    """

    def __init__(self, look_up_s: Callable[[], float]) -> None:
        self._look_up_s = look_up_s
        self._ends_s = math.inf

    def left_s(self) -> float:
        """Return the remaining time, without asking Slurm."""
        return self._ends_s - asyncio.get_running_loop().time()

    async def refresh(self) -> float:
        """Ask Slurm for the remaining time, and return it."""
        left_s = await asyncio.to_thread(self._look_up_s)
        self._ends_s = asyncio.get_running_loop().time() + left_s
        return left_s

    async def wait_until_left(self, margin_s: float, poll_s: float = _POLL_S) -> None:
        """Wait until at most `margin_s` remain."""
        while (spare_s := await self.refresh() - margin_s) > 0:
            await asyncio.sleep(min(max(spare_s, 0.1), poll_s))
