"""Waiting for a sign of life, without blaming others for a driver that stood still itself."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

_SLICES: Final = 10
_T = TypeVar("_T")


async def unless_silent(answer: Coroutine[Any, Any, _T], silence_s: float) -> _T:
    """The answer, or TimeoutError after `silence_s` seconds.

    The time is waited for in slices, so that a loop which a file system blocked, or a job that was suspended, uses up
    one of them and not all.
    """
    task = asyncio.ensure_future(answer)
    try:
        for _ in range(_SLICES):
            await asyncio.wait({task}, timeout=silence_s / _SLICES)
            if task.done():
                return task.result()
        raise TimeoutError
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
