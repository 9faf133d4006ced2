"""Judges an engine by the progress of its turns, those of training and of evaluations alike.

A failed turn may be the engine's fault or its own, as with a prompt that no engine takes. A short trial turn tells
them apart, so that neither a broken engine costs trajectories nor a bad prompt a restart.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Generator
from typing import Final

from executor.engines._http.client import EngineClient, Generation
from executor.engines._http.wire import GenerateResult
from executor.engines.errors import EngineError, EngineTimeout
from libra.config._executor.engines import EnginesConfig
from libra.core._continuation import ENDED

_LOOKS: Final = 10
"""A silence is counted in looks and not in seconds, so that a stall of the driver uses up only one of them."""


class AttemptCut(EngineTimeout):
    """A time limit has ended an attempt on an engine that works. The turn goes on after the tokens that it has."""


class Attempts:
    """The attempts at turns on one engine. suspect: see `RealReplica`.

    fault: why the engine must serve no more; empty while it may.
    """

    def __init__(
        self, client: EngineClient, config: EnginesConfig, suspect: Callable[[], Awaitable[None]]
    ) -> None:
        self.fault = ""
        self._client = client
        self._config = config
        self._suspect = suspect
        self._paused_at: float | None = None
        self._past_pauses_s = 0.0
        self._num_breaks = 0
        self._broke_at = -math.inf

    @contextlib.contextmanager
    def paused(self) -> Generator[None]:
        """Expect no tokens while the engine loads weights, which has a deadline of its own."""
        self._paused_at = asyncio.get_running_loop().time()
        try:
            yield
        finally:
            self._past_pauses_s, self._paused_at = self._paused_s(), None

    async def run(self, generation: Generation) -> GenerateResult:
        """Make one attempt at a turn. Raises `EngineError`, which the caller should `judge` unless it is a cut."""
        result = await self._within_limits(generation)
        if result.finish_reason in ENDED:
            self._num_breaks, self._broke_at = 0, -math.inf
        return result

    async def judge(self, generation: Generation, error: str) -> None:
        """An attempt has failed. Returns if the engine may go on; otherwise the caller ends with the replica."""
        await self._suspect()
        fault = self._count_break(generation, error) or await self._trial_fault(generation.request.dp_rank)
        if fault:
            self.fault = self.fault or fault
            await self._suspect()

    def _count_break(self, generation: Generation, error: str) -> str:
        """An engine that breaks off long turns passes a trial. Streams that one hiccup ends together count once."""
        result = generation.so_far()
        if not result.token_ids or result.submitted_at < self._broke_at:
            return ""
        self._num_breaks += 1
        self._broke_at = result.ended_at
        if self._num_breaks < self._config.lost_after_failures:
            return ""
        return f"its turns broke off {self._num_breaks} times in a row: {error}"

    async def _trial_fault(self, dp_rank: int | None) -> str:
        """Return why the engine fails even a trial turn, or "" once it has passed one."""
        fault = ""
        for _ in range(self._config.lost_after_failures):
            if fault:
                await asyncio.sleep(self._config.health_period_s)
            try:
                result = await self._within_limits(self._client.open_trial(dp_rank))
            except AttemptCut:
                return ""
            except EngineTimeout as error:
                return f"it sends no tokens: {error}"
            except EngineError as error:
                fault = f"its turns keep failing: {error}"
            else:
                if result.finish_reason in ENDED:
                    return ""
                fault = f"its turns keep ending with {result.finish_reason}"
        return fault

    async def _within_limits(self, generation: Generation) -> GenerateResult:
        client, loop = self._client, asyncio.get_running_loop()
        began_at, paused_before_s, messages_before = loop.time(), self._paused_s(), client.num_messages
        limit = asyncio.timeout(None)
        silence = _Silence(generation, client, limit, self._config.silence_timeout_s, self._is_paused)
        try:
            async with limit:
                return await generation.run(self._config.request_timeout_s)
        except EngineTimeout as error:
            was_loading = self._paused_s() - paused_before_s > (loop.time() - began_at) / 2
            if was_loading or client.num_messages > messages_before:
                raise AttemptCut(str(error)) from None
            raise
        except TimeoutError:
            why = f"no token for {self._config.silence_timeout_s:g} s (executor.engines.silence_timeout_s)"
            if silence.is_only_the_turns():
                raise AttemptCut(f"{client.base_url}: {why}") from None
            self.fault = self.fault or f"it has sent {why}"  # A trial would only wait as long again.
            raise EngineTimeout(f"{client.base_url}: {why}") from None
        finally:
            silence.stop()

    def _is_paused(self) -> bool:
        return self._paused_at is not None

    def _paused_s(self) -> float:
        """Return the length of all pauses so far."""
        now = asyncio.get_running_loop().time()
        return self._past_pauses_s + (0.0 if self._paused_at is None else now - self._paused_at)


class _Silence:
    """Makes `limit` expire once a turn has been silent for `limit_s`, not counting its engine's pauses."""

    def __init__(
        self,
        generation: Generation,
        client: EngineClient,
        limit: asyncio.Timeout,
        limit_s: float,
        is_paused: Callable[[], bool],
    ) -> None:
        self._generation, self._client, self._limit, self._is_paused = generation, client, limit, is_paused
        self._loop, self._period_s = asyncio.get_running_loop(), limit_s / _LOOKS
        self._num_quiet = 0
        self._own_messages, self._all_messages = 0, client.num_messages
        self._timer = self._loop.call_later(self._period_s, self._look)

    def is_only_the_turns(self) -> bool:
        """Whether the engine has streamed other turns during the silence."""
        return self._client.num_messages > self._all_messages

    def stop(self) -> None:
        """The attempt has ended."""
        self._timer.cancel()

    def _look(self) -> None:
        own = self._generation.num_messages
        # Before its first token, a turn may be queued behind others for as long as those advance.
        if own > self._own_messages or (not own and self.is_only_the_turns()):
            self._num_quiet, self._own_messages, self._all_messages = 0, own, self._client.num_messages
        elif not self._is_paused():
            self._num_quiet += 1
        if self._num_quiet < _LOOKS:
            self._timer = self._loop.call_later(self._period_s, self._look)
        else:
            self._limit.reschedule(self._loop.time())
