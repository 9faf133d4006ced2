"""Awaits several calls at once, and leaves none of them running."""

import asyncio
from collections.abc import Awaitable, Iterable
from typing import TypeVar

_Answer = TypeVar("_Answer")


async def await_all(calls: Iterable[Awaitable[_Answer]]) -> list[_Answer]:
    """Return the answer of each call. The first error is raised only when all calls have ended."""
    answers: list[_Answer] = []
    for each in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(each, BaseException):
            raise each
        answers.append(each)
    return answers
