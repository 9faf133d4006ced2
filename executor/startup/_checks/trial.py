"""Opens episodes before a run, to look at their prompts and rewards, and closes each of them again."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from executor.tasks._prompts.chat import ChatTokens
from executor.tasks.environments._hosting import HostsPrograms
from executor.tasks.environments._lifetime import (
    IS_TRIAL,
    OpenEpisodes,
    checked,
    close_environment,
    reset_in_time,
)
from executor.tasks.environments.base import Environment, Observation
from libra.core.streams import stream

_T = TypeVar("_T")


class Trial:
    """seed: the experiment's. reset_limit_s: for an asynchronous `reset`. tokens: for an agent's requests."""

    def __init__(
        self, environment: Environment, seed: int, reset_limit_s: float, tokens: ChatTokens | None = None
    ) -> None:
        if isinstance(environment, HostsPrograms):
            environment.use_trial_tokens(tokens)
        self.environment = environment
        self._seed = seed
        self._reset_limit_s = reset_limit_s
        self._open = OpenEpisodes()
        self.is_slow = False
        """Whether a `reset` was asynchronous, as one is that starts a container."""

    @asynccontextmanager
    async def episode(self, index: int) -> AsyncIterator[tuple[Any, Observation]]:
        """Yield an episode of a task and its first prompt. Raises whatever the environment raises."""
        rng = stream(self._seed, "environment.episode", index)
        state: Any = self.environment.reset(self.environment.tasks[index], rng)
        if inspect.isawaitable(state):
            self.is_slow = True
            state = await reset_in_time(state, self._reset_limit_s, on_late=self._open.discard)
        self._open.add(state, state)
        try:
            yield state, checked(state.first_prompt, (Observation,), "first_prompt")
        finally:
            await self._open.close_all()

    def run(self, work: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        """Do the work in an event loop of its own, and then close the environment."""

        async def closing() -> _T:
            IS_TRIAL.set(True)
            try:
                return await work()
            finally:
                await self._open.close_all()
                await close_environment(self.environment)

        try:
            asyncio.get_running_loop()
        except RuntimeError:
            pass
        else:  # A notebook has a running loop.
            with ThreadPoolExecutor(1) as pool:
                return pool.submit(asyncio.run, closing()).result()
        return asyncio.run(closing())
