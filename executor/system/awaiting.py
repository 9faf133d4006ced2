"""Ways to await coroutines that leave none of them running."""

import asyncio
from collections.abc import Awaitable, Iterable


async def await_all[AnswerT](calls: Iterable[Awaitable[AnswerT]]) -> list[AnswerT]:
    """Await all calls concurrently and return their results, raising the first error only after all end."""
    answers: list[AnswerT] = []
    for each in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(each, BaseException):
            raise each
        answers.append(each)
    return answers


async def unless_set[AnswerT](event: asyncio.Event, work: Awaitable[AnswerT]) -> AnswerT | None:
    """Await `work` and return its result, or cancel it and return None as soon as `event` is set."""
    working, waiting = asyncio.ensure_future(work), asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait([working, waiting], return_when=asyncio.FIRST_COMPLETED)
        return working.result() if working.done() else None
    finally:
        working.cancel()
        waiting.cancel()
