"""An `asyncio.gather` variant that leaves no call running after an error."""

import asyncio
from collections.abc import Awaitable, Iterable
from typing import TypeVar

_Answer = TypeVar("_Answer")


async def await_all(calls: Iterable[Awaitable[_Answer]]) -> list[_Answer]:
    """Await all calls concurrently and return their results, raising the first error only after all end."""
    answers: list[_Answer] = []
    for each in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(each, BaseException):
            raise each
        answers.append(each)
    return answers
