"""Execution of training and evaluation turns on one engine, with detection of engine faults.

A turn can fail because of the engine or because of its own prompt. Test requests identify the cause, so that
a broken engine loses no trajectory and a bad prompt causes no restart. An engine that stops sending tokens is
also at fault.

A short test request follows an engine error. Before a turn is abandoned, its request is replayed on this engine
and then on the others.

A watchdog checks an engine only while it has requests in flight.
"""

import asyncio
import contextlib
import uuid
from collections.abc import Awaitable, Callable, Generator
from dataclasses import dataclass, replace
from typing import Final

from executor.engines.errors import EngineError, EngineTimeout
from executor.engines.http.client import EngineClient, Generation
from executor.engines.http.wire import GenerateRequest, GenerateResult
from libra.config.executor.block import EnginesConfig
from libra.core.continuation import ENDED

_CHECKS_PER_TIMEOUT: Final = 10
"""The number of consecutive checks without tokens that make a timeout.

Counting checks instead of seconds keeps a stalled driver from causing a false timeout, because a
stall uses up only one check.
"""


class AttemptCut(EngineTimeout):
    """A request timed out on a healthy engine. The turn resumes from the tokens received so far."""


class Attempts:
    """Runs generation requests on one engine, and determines whether failures are the engine's fault.

    Args:
        suspect: Triggers a health check, and returns only if the engine passes.

    Attributes:
        fault: Why the engine must stop serving, or "" if it is healthy.
        passes_elsewhere: Tries a request on the other engines, and returns whether any completed it.
    """

    def __init__(
        self, client: EngineClient, config: EnginesConfig, suspect: Callable[[], Awaitable[None]]
    ) -> None:
        self.fault = ""
        self.passes_elsewhere: Callable[[GenerateRequest], Awaitable[bool]] | None = None
        self._client = client
        self._config = config
        self.suspect = suspect
        self._silence = Silence(client, config.silence_timeout_s)
        self._paused_at = self._past_pauses_s = 0.0

    @contextlib.contextmanager
    def paused(self) -> Generator[None]:
        """Suspend the no-token timeout during a weight load, which has its own deadline."""
        self._paused_at, self._silence.is_paused = asyncio.get_running_loop().time(), True
        try:
            yield
        finally:
            self._past_pauses_s, self._silence.is_paused = self._paused_s(), False

    async def run(self, generation: Generation) -> GenerateResult:
        """Run one generation request, with timeouts on its total duration and on gaps between tokens.

        Raises:
            AttemptCut: If the request timed out although the engine works.
            EngineError: On any other failure. Call `judge` next to test whether the engine is at fault.
        """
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
            self.fault = self.fault or f"it has sent {why}"  # A test request would only repeat the same wait.
            raise EngineTimeout(f"{self._client.base_url}: {why}") from None

    async def judge(self, generation: Generation, error: str, *, is_last_try: bool = False) -> bool:
        """Test whether a failed request was the engine's fault, and shut the replica down if so.

        The shutdown cancels the calling task.

        Args:
            is_last_try: Whether the turn has no retries left. If so, the tests include replaying its request.

        Returns:
            Whether the replay succeeded on this engine, which earns the turn an extra retry.
        """
        request = generation.request
        await self.suspect()
        await self._report_fault(await self._short_trial(request.dp_rank))
        if not is_last_try or self.passes_elsewhere is None:
            return False
        if not await self.trial(request):
            return True
        await self._report_fault(self.fault)  # The engine may have gone silent during the replay.
        if await self.passes_elsewhere(request):
            await self._report_fault(f"it fails a turn that another engine completes: {error}")
        return False

    async def trial(self, request: GenerateRequest) -> str:
        """Run a copy of a request as a test, discarding its tokens. Return the error, or "" if the engine works."""
        try:
            return await self._run_trial(self._open_copy(request))
        except EngineError as error:
            return str(error)

    async def completes(self, request: GenerateRequest) -> bool:
        """Send a copy of `request` as a test, and return whether this engine can serve it.

        A timeout counts as success only if tokens arrived first, which they do not during a weight load.
        """
        copy = self._open_copy(request)
        try:
            return (await self.run(copy)).finish_reason in ENDED
        except AttemptCut:
            return bool(copy.so_far().token_ids)
        except EngineError:
            return False

    def _open_copy(self, request: GenerateRequest) -> Generation:
        return self._client.open(replace(request, request_id=f"trial-{uuid.uuid4().hex}"))

    async def _report_fault(self, fault: str) -> None:
        if fault:
            self.fault = self.fault or fault
            await self.suspect()

    async def _short_trial(self, dp_rank: int | None) -> str:
        """Test the engine with a three-token request, with retries. Return why it fails, or "" on success."""
        fault = ""
        for _ in range(self._config.lost_after_failures):
            if fault:
                await asyncio.sleep(self._config.health_period_s)
            try:
                fault = await self._run_trial(self._client.open_trial(dp_rank))
            except EngineTimeout as error:
                return f"it sends no tokens: {error}"
            except EngineError as error:
                fault = str(error)
            if not fault:
                return ""
        return f"its turns keep failing: {fault}"

    async def _run_trial(self, trial: Generation) -> str:
        """Run a test request, and return an error message if its finish reason is abnormal, or else "".

        A timeout on a working engine counts as success. Other request errors raise `EngineError`.
        """
        try:
            reason = (await self.run(trial)).finish_reason
        except AttemptCut:
            return ""
        return "" if reason in ENDED else f"a turn ended with {reason}"

    def _paused_s(self) -> float:
        current_s = asyncio.get_running_loop().time() - self._paused_at if self._silence.is_paused else 0.0
        return self._past_pauses_s + current_s


@dataclass(slots=True)
class _Watched:
    limit: asyncio.Timeout
    num_messages: int = 0
    num_quiet: int = 0


class Silence:
    """A watchdog that times out an engine's requests after `limit_s` without tokens.

    The timer is not reset when requests are aborted and resent, so retries cannot hide a hung engine. A
    request that awaits its first token may just be queued, so it does not time out while other requests make
    progress.

    Attributes:
        is_paused: Whether the timer is suspended because the engine is loading weights.
    """

    def __init__(self, client: EngineClient, limit_s: float) -> None:
        self.is_paused = False
        self._client, self._period_s = client, limit_s / _CHECKS_PER_TIMEOUT
        self._watched: dict[Generation, _Watched] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._num_quiet = self._num_seen = self._num_empty = 0

    @property
    def is_total(self) -> bool:
        """Whether the engine has sent no tokens for any request in `limit_s`."""
        return self._num_quiet >= _CHECKS_PER_TIMEOUT

    @property
    def num_messages(self) -> int:
        """The number of messages that the engine has streamed, as a measure of progress.

        A lone error or abort message for a request that got no tokens does not count.
        """
        return self._client.num_messages - self._num_empty

    @contextlib.contextmanager
    def watching(self, generation: Generation, limit: asyncio.Timeout) -> Generator[None]:
        """Monitor a request within the `with` block, and expire `limit` if its tokens stop arriving."""
        self._watched[generation] = _Watched(limit)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._period_s, self._check_progress)
        try:
            yield
        finally:
            del self._watched[generation]
            if generation.num_messages == 1 and not generation.so_far().token_ids:
                self._num_empty += 1

    def _check_progress(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._period_s, self._check_progress) if self._watched else None
        is_waiting = bool(self._watched) and not self.is_paused
        self._num_quiet = 0 if self.num_messages > self._num_seen else self._num_quiet + is_waiting
        self._num_seen = self.num_messages
        for generation, watched in self._watched.items():
            is_stuck = 0 < generation.num_messages == watched.num_messages
            watched.num_quiet = watched.num_quiet + is_waiting if is_stuck else 0
            watched.num_messages = generation.num_messages
            if (self.is_total or watched.num_quiet >= _CHECKS_PER_TIMEOUT) and not watched.limit.expired():
                watched.limit.reschedule(loop.time())
