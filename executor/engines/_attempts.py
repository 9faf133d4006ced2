"""Runs the turns of training and of evaluations on one engine, and judges it by its silence and by trial turns.

A failed turn may be the engine's fault or its own, as with a prompt that no engine takes. A trial tells them apart,
so that a broken engine costs no trajectory and a bad prompt no restart. Every failure is followed by a short trial.
Before a turn is given up, the turn itself is the trial, on this engine and then on the others.
"""

import asyncio
import contextlib
import uuid
from collections.abc import Awaitable, Callable, Generator
from dataclasses import replace

from executor.engines._http.client import EngineClient, Generation
from executor.engines._http.wire import GenerateRequest, GenerateResult
from executor.engines._silence import Silence
from executor.engines.errors import EngineError, EngineTimeout
from libra.config._executor.engines import EnginesConfig
from libra.core._continuation import ENDED


class AttemptCut(EngineTimeout):
    """A time limit has ended an attempt on an engine that works. The turn goes on after the tokens that it has."""


class Attempts:
    """The attempts at turns on one engine. suspect: see `RealReplica`.

    Attributes:
        fault: Why the engine must serve no more; empty while it may.
        passes_elsewhere: Tries a request on the run's other engines, and returns whether one has completed it.
    """

    def __init__(
        self, client: EngineClient, config: EnginesConfig, suspect: Callable[[], Awaitable[None]]
    ) -> None:
        self.fault = ""
        self.passes_elsewhere: Callable[[GenerateRequest], Awaitable[bool]] | None = None
        self._client = client
        self._config = config
        self._suspect = suspect
        self._silence = Silence(client, config.silence_timeout_s)
        self._paused_at = self._past_pauses_s = 0.0

    @contextlib.contextmanager
    def paused(self) -> Generator[None]:
        """Expect no tokens while the engine loads weights, which has a deadline of its own."""
        self._paused_at, self._silence.is_paused = asyncio.get_running_loop().time(), True
        try:
            yield
        finally:
            self._past_pauses_s, self._silence.is_paused = self._paused_s(), False

    async def run(self, generation: Generation) -> GenerateResult:
        """Make one attempt at a turn. Raises `EngineError`, which the caller should `judge` unless it is a cut."""
        silence, loop, limit = self._silence, asyncio.get_running_loop(), asyncio.timeout(None)
        began_at, paused_before_s, messages_before = loop.time(), self._paused_s(), silence.num_messages
        try:
            async with limit:
                with silence.watching(generation, limit):
                    return await generation.run(self._config.request_timeout_s)
        except EngineTimeout as error:
            was_loading = self._paused_s() - paused_before_s > (loop.time() - began_at) / 2
            if was_loading or silence.num_messages > messages_before:
                raise AttemptCut(str(error)) from None
            raise
        except TimeoutError:
            why = f"no token for {self._config.silence_timeout_s:g} s (executor.engines.silence_timeout_s)"
            if not silence.is_total:
                raise AttemptCut(f"{self._client.base_url}: {why}") from None
            self.fault = self.fault or f"it has sent {why}"  # A trial would only wait as long again.
            raise EngineTimeout(f"{self._client.base_url}: {why}") from None

    async def judge(self, generation: Generation, error: str, *, is_last_try: bool = False) -> bool:
        """Judge the engine after a failed attempt. If it is at fault, the caller is cancelled with the replica.

        Args:
            generation: The attempt.
            error: What the engine said.
            is_last_try: Whether the turn would now be given up.

        Returns:
            Whether the turn is cleared, because a repeat of its request has passed. It then deserves another try.
        """
        request = generation.request
        await self._suspect()
        await self._convict(await self._short_trial(request.dp_rank))
        if not is_last_try or self.passes_elsewhere is None:
            return False
        if not await self.trial(request):
            return True
        if await self.passes_elsewhere(request):
            await self._convict(f"it fails a turn that another engine completes: {error}")
        return False

    async def trial(self, request: GenerateRequest) -> str:
        """Generate a copy of a request and discard its tokens. Return the error, or "" if there is none."""
        copy = replace(request, request_id=f"trial-{uuid.uuid4().hex}")
        try:
            return await self._outcome(self._client.open(copy))
        except EngineError as error:
            return str(error)

    async def _convict(self, fault: str) -> None:
        if fault:
            self.fault = self.fault or fault
            await self._suspect()

    async def _short_trial(self, dp_rank: int | None) -> str:
        """Return why the engine fails even a turn of three tokens, or "" once it has passed one."""
        fault = ""
        for _ in range(self._config.lost_after_failures):
            if fault:
                await asyncio.sleep(self._config.health_period_s)
            try:
                fault = await self._outcome(self._client.open_trial(dp_rank))
            except EngineTimeout as error:
                return f"it sends no tokens: {error}"
            except EngineError as error:
                fault = str(error)
            if not fault:
                return ""
        return f"its turns keep failing: {fault}"

    async def _outcome(self, trial: Generation) -> str:
        """Return "" if the trial ends properly or only runs out of time. Raises EngineError."""
        try:
            reason = (await self.run(trial)).finish_reason
        except AttemptCut:
            return ""
        return "" if reason in ENDED else f"a turn ended with {reason}"

    def _paused_s(self) -> float:
        """Return the length of all pauses so far."""
        current_s = asyncio.get_running_loop().time() - self._paused_at if self._silence.is_paused else 0.0
        return self._past_pauses_s + current_s
