"""Trial episodes, which are opened before a run to inspect prompts and rewards, and then closed."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

from executor.tasks.environments.base import Environment, Observation
from executor.tasks.environments.hosting import HostsPrograms
from executor.tasks.environments.lifetime import (
    IS_TRIAL,
    OpenEpisodes,
    checked,
    close_environment,
    reset_in_time,
)
from executor.tasks.prompts.chat import ChatTokens
from libra.core.streams import stream


class Trial:
    """Opens and closes an environment's episodes for preflight checks.

    Args:
        seed: The experiment's seed.
        reset_limit_s: The timeout for an asynchronous `reset`.
        tokens: The tokenizer for an agent program's requests.
    """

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
        """Whether any `reset` was asynchronous, for example to start a container."""

    @asynccontextmanager
    async def episode(self, index: int) -> AsyncIterator[tuple[Any, Observation]]:
        """Yield a new episode of task `index` and its initial prompt. Environment errors propagate."""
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

    def run[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run `work` in a new event loop, and then close the environment."""

        async def closing() -> T:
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
        else:  # An event loop is already running, as in a notebook.
            with ThreadPoolExecutor(1) as pool:
                return pool.submit(asyncio.run, closing()).result()
        return asyncio.run(closing())
