"""Runs an agent again without an engine, to find out whether the model's answers made it fail."""

from collections.abc import Awaitable, Callable, Sequence

from executor.tasks._agents.protocols import protocol
from executor.tasks._agents.protocols.apis import Json
from executor.tasks._agents.protocols.protocol import ChatMessage
from executor.tasks._agents.session import Session
from executor.tasks.environments._blame import is_caused_by_actions
from executor.tasks.environments._faults import FILES
from libra.core.errors import UserError


async def answers_broke_files(start: Callable[[], Awaitable[Session]], answers: Sequence[Json]) -> bool:
    """Return whether an agent works if the model says nothing, and fails on its files again with these answers.

    Args:
        start: Starts the agent on the episode's task.
    """

    async def fails_without() -> bool:
        return await _outcome(start, ()) != ""

    async def fails_with() -> bool:
        return await _outcome(start, answers) == FILES

    return await is_caused_by_actions(fails_without=fails_without, fails_with=fails_with)


async def _outcome(start: Callable[[], Awaitable[Session]], answers: Sequence[Json]) -> str | None:
    """Give the agent these answers and then empty ones. Return its `fault_kind`, or None if it cannot run."""
    remaining = iter(answers)
    try:
        session = await start()
        try:
            while (call := await session.next_call()) is not None:
                empty = protocol.completion(call.request, ChatMessage("assistant", ""), False, (0, 0, 0))
                if not call.answer.done():
                    call.answer.set_result(next(remaining, empty))
            return session.fault_kind
        finally:
            await session.close()
    except UserError:
        return None
