"""Reruns of a failed agent without an engine, to test whether the model caused the failure."""

from collections.abc import Awaitable, Callable, Sequence

from executor.tasks._agents.protocols import protocol
from executor.tasks._agents.protocols.apis import Json
from executor.tasks._agents.protocols.protocol import ChatMessage
from executor.tasks._agents.session import Session
from executor.tasks.environments._blame import is_caused_by_actions
from executor.tasks.environments._faults import FILES
from libra.core.errors import UserError


async def answers_broke_files(start: Callable[[], Awaitable[Session]], answers: Sequence[Json]) -> bool:
    """Return whether the model's responses caused an agent to fail with a file system error.

    The agent is rerun to find out. It must succeed with empty responses, and fail on files again with
    `answers`.

    Args:
        start: Starts the agent on the episode's task.
    """

    async def fails_without() -> bool:
        return await _rerun_agent(start, ()) != ""

    async def fails_with() -> bool:
        return await _rerun_agent(start, answers) == FILES

    return await is_caused_by_actions(fails_without=fails_without, fails_with=fails_with)


async def _rerun_agent(start: Callable[[], Awaitable[Session]], answers: Sequence[Json]) -> str | None:
    """Rerun the agent without a model, and return its failure category, or "" if it succeeds.

    Its calls get the recorded `answers`, then empty responses. Returns None if the agent cannot run.
    """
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
