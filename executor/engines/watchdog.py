"""A watchdog for engines and individual requests that stop producing tokens.

An engine is watched only while it has requests in flight.
"""

import asyncio
import contextlib
from collections.abc import Generator
from dataclasses import dataclass
from typing import Final

from executor.engines.http.client import EngineClient, Generation

_CHECKS_PER_TIMEOUT: Final = 10
"""The number of consecutive checks without tokens that make a timeout.

Counting checks instead of seconds keeps a stalled driver from causing a false timeout, because a
stall uses up only one check.
"""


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
