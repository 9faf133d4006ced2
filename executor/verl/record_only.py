"""Recording of a verl job's LLM calls without routing them. They run unchanged and never wait for Libra."""

import math
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from executor.verl.link import Answered, Called, Ended, Key, Link
from executor.verl.turns import say_once


@contextmanager
def harmless(link: Link) -> Generator[None]:
    """Catch any exception from Libra's code in the block and stop recording, so that the job continues."""
    try:
        yield
    except Exception as error:
        link.fail(f"Libra has failed in a worker ({error!r})")


class WatchedSample:
    """A verl trajectory whose LLM calls Libra records but does not route.

    Calls that overlap an earlier call, or follow a failed one, are not recorded.

    Args:
        version: The weight version at the trajectory's start, used if servers do not report theirs.
    """

    def __init__(self, link: Link, key: Key, version: int) -> None:
        self.link, self._key, self._version = link, key, version
        self._is_followed = True
        self._prompt_tokens: int | None = None  # The prompt length of the call in flight.
        self._answer: Answered | None = None  # The pending report of that call's last request.

    def begin_turn(self, prompt_tokens: int) -> bool:
        """Start tracking an LLM call of the agent loop, and return whether it will be recorded."""
        if not self._is_followed:
            return False
        if self._prompt_tokens is not None:
            say_once("a sample has several calls at once, and the record has only the first")
            return False
        self._prompt_tokens, self._answer = prompt_tokens, None
        return True

    def placed(self, server: str) -> None:
        """Report that verl has sent a generation request of the current turn to `server`.

        If the turn had an earlier request, verl aborted that one for a weight sync and is resuming the turn.
        """
        assert self._prompt_tokens is not None
        if self._answer is None:
            self._report(Called(self._key, self._prompt_tokens, server))
        else:
            self._report(self._answer._replace(outcome="paused", next_server=server))
        self._answer = Answered(self._key, "failed")

    def answered(self, output: Any) -> None:
        """Store a generation request's result, to be reported once verl ends or resumes the turn."""
        fields = output.extra_fields
        self._version = fields.get("global_steps") or self._version
        counts = len(output.token_ids), fields.get("num_cached_tokens") or 0, self._version
        self._answer = Answered(self._key, "finished", *counts)

    def end_turn(self) -> None:
        """Report the end of the current LLM call, whether it succeeded or failed."""
        answer, self._answer, self._prompt_tokens = self._answer, None, None
        if answer is not None and answer.output_tokens:
            self._report(answer)
        elif answer is not None:
            # The call failed or was aborted immediately, and a workload cannot have an empty turn.
            self._stop_tracking(Answered(self._key, "failed"))

    def end(self, reward: float | None = None) -> None:
        """Report to the driver that the trajectory's agent loop has ended. Later calls do nothing."""
        ended = Ended(self._key, math.nan if reward is None else float(reward))
        self._stop_tracking(ended if self._answer is None else Answered(self._key, "failed"))

    def _report(self, message: Called | Answered | Ended) -> None:
        if self._is_followed:
            self.link.tell(message)

    def _stop_tracking(self, message: Answered | Ended) -> None:
        self._report(message)
        self._is_followed = False


WATCHED: Final[ContextVar[WatchedSample | None]] = ContextVar("watched", default=None)
_CALLING: Final[ContextVar[WatchedSample | None]] = ContextVar("calling", default=None)


def watching(own: type[Any], base: type[Any]) -> type[Any]:
    """Return a subclass of the trainer's LLM client class that reports its calls to Libra.

    Calls are attributed to the trajectory in the context variable `WATCHED`.

    Args:
        own: The trainer's client class. In asynchronous training it resumes aborted requests, so one call (a
            turn) may make several requests.
        base: The plain client class that `own` is or extends. It makes one request per call, so requests are
            observed there.
    """

    class Requests(base):
        async def _acquire_server(self, *arguments: Any, **named: Any) -> Any:
            acquired = await super()._acquire_server(*arguments, **named)
            if (sample := _CALLING.get()) is not None:
                with harmless(sample.link):
                    sample.placed(str(acquired[0]))
            return acquired

        async def generate(self, *arguments: Any, **named: Any) -> Any:
            output = await super().generate(*arguments, **named)
            if (sample := _CALLING.get()) is not None:
                with harmless(sample.link):
                    sample.answered(output)
            return output

    parents: Any = (Requests,) if own is base else (own, Requests)

    class Turns(*parents):
        async def generate(self, *arguments: Any, **named: Any) -> Any:
            sample = _begin_tracked_turn(named)
            token = _CALLING.set(sample)
            try:
                return await super().generate(*arguments, **named)
            finally:
                _CALLING.reset(token)
                if sample is not None:
                    with harmless(sample.link):
                        sample.end_turn()

    return Turns


def _begin_tracked_turn(arguments: dict[str, Any]) -> WatchedSample | None:
    """Start recording an LLM call with these `arguments`. Return its trajectory, or None if not recorded."""
    if (sample := WATCHED.get()) is None:
        return None
    with harmless(sample.link):
        return sample if sample.begin_turn(len(arguments["prompt_ids"])) else None
    return None
