"""Generation and recording of turns in a verl worker, on the servers that Libra or verl picks.

The routing policy may split a turn into chunks: consecutive requests with a token limit each.
`libra.core.continuation` decides where such a turn ends and which turns cannot be split, as it does for Libra's
executor. Outputs are verl's `TokenOutput`.
"""

import math
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final, TypeAlias

from executor.verl.link import Answered, Called, Ended, Key, Link, Route
from executor.verl.record import say
from libra.core.continuation import ENDED, PAUSED, Continuation, inexact_settings

Send: TypeAlias = Callable[[Route | None, list[int], dict[str, Any]], Awaitable[Any]]
"""A function that sends one request, given its route, prompt and sampling parameters. With no route, verl
routes it.
"""


class ServerLeft(Exception):
    """Raised if verl has removed a request's server, so that the request generated nothing."""


@dataclass(frozen=True, slots=True)
class Engines:
    """The length limits and stop rules of verl's inference servers.

    Libra must apply the same limits and rules to a turn that it splits into several requests.

    Attributes:
        decode: Converts token IDs to text, and accepts `skip_special_tokens`.
    """

    prompt_length: int
    response_length: int
    max_model_len: int
    eos_token_ids: frozenset[int]
    ignore_eos: bool
    decode: Callable[..., str]

    def max_tokens(self, prompt_tokens: int, sampling: Mapping[str, Any]) -> int:
        """Return the output token limit that the server would apply to the turn as a single request."""
        default = min(self.response_length, self.prompt_length + self.response_length - prompt_tokens)
        return max(1, min(sampling.get("max_tokens", default), self.max_model_len - prompt_tokens))

    def continuation(
        self, context: list[int], num_generated: int, sampling: Mapping[str, Any]
    ) -> Continuation:
        """Return the stop conditions for a request that continues a partly generated turn from `context`."""
        eos = frozenset() if sampling.get("ignore_eos", self.ignore_eos) else self.eos_token_ids
        stop = sampling.get("stop") or ()
        return Continuation(
            context,
            num_generated,
            eos.union(sampling.get("stop_token_ids") or ()),
            [stop] if isinstance(stop, str) else stop,
            partial(self.decode, skip_special_tokens=sampling.get("skip_special_tokens", True)),
        )


class Turn:
    """One LLM call of an agent loop, which may be split into several generation requests.

    Args:
        keeps_whole: The features that forbid splitting this turn, such as an image. Sampling parameters are
            checked separately.
    """

    def __init__(
        self,
        engines: Engines,
        prompt: list[int],
        sampling: Mapping[str, Any],
        keeps_whole: Sequence[str] = (),
    ) -> None:
        self._engines, self._sampling, self._keeps_whole = engines, sampling, keeps_whole
        self.context = prompt
        self.output: Any = None

    async def advance(self, route: Route | None, send: Send) -> tuple[tuple[int, int, int], bool]:
        """Send the turn's next generation request, with the server and token limit in `route`, if given.

        Returns:
            `(output tokens, cached tokens, weight version)`, and whether the turn needs another request.
        """
        chunk = route.max_tokens if route else 0
        if self.output is None and not (chunk and self._can_be_chunked()):
            self.output = await send(route, self.context, dict(self._sampling))
            return _response_counts(self.output, len(self.output.token_ids)), False
        done = len(self.output.token_ids) if self.output else 0
        left = self._engines.max_tokens(len(self.context) - done, self._sampling) - done
        limit = min(left, chunk or left)
        part = await send(route, self.context, {**self._sampling, "max_tokens": limit})
        rules = self._engines.continuation(self.context, done, self._sampling)
        count, reason = rules.ending(part.token_ids, _finish_reason(part, limit, rules), left)
        if reason in ENDED:
            part.stop_reason = "completed"
        self._keep(part, count)
        return _response_counts(part, count), reason == PAUSED

    def _can_be_chunked(self) -> bool:
        if reasons := [*self._keeps_whole, *inexact_settings(self._sampling)]:
            _say_once(
                f"turns with {', '.join(reasons)} stay whole, because chunks would change their results"
            )
        return not reasons

    def _keep(self, part: Any, count: int) -> None:
        part.token_ids = list(part.token_ids[:count])
        part.log_probs = part.log_probs and part.log_probs[:count]
        self.context = self.context + part.token_ids
        if (output := self.output) is None:
            self.output = part
            return
        output.stop_reason = part.stop_reason
        output.token_ids += part.token_ids
        if part.log_probs:
            output.log_probs += part.log_probs
        if part.num_preempted is not None:
            output.num_preempted = (output.num_preempted or 0) + part.num_preempted
        for name in part.extra_fields.keys() & {"global_steps", "max_global_steps"}:
            output.extra_fields[name] = part.extra_fields[name]


def _finish_reason(part: Any, limit: int, rules: Continuation) -> str:
    """Recover vLLM's finish reason, since verl reports both `stop` and `length` as `completed`."""
    if part.stop_reason != "completed":
        return str(part.stop_reason)
    if len(part.token_ids) < limit:
        return "stop"
    text = rules.decode(part.token_ids) if rules.stop else ""
    return "stop" if any(stop in text for stop in rules.stop) else "length"


def _response_counts(part: Any, count: int) -> tuple[int, int, int]:
    """Return a response's output token count, cached token count and weight version."""
    return count, part.extra_fields.get("num_cached_tokens") or 0, part.extra_fields.get("global_steps") or 0


@cache
def _say_once(line: str) -> None:
    say(line)


class Sample:
    """A verl trajectory whose LLM calls Libra routes and records.

    Calls that overlap an earlier call, or follow a failed one, are left to verl and not recorded.
    """

    def __init__(self, link: Link, key: Key) -> None:
        self._link, self._key = link, key
        self._is_followed, self._is_generating = True, False

    async def generate(self, turn: Turn, send: Send) -> Any:
        """Generate a whole turn and return its output, raising the same errors as verl's own client."""
        if self._is_generating:
            _say_once(
                "a sample has several calls at once; verl routes all but the first, and the record lacks them"
            )
        if self._is_generating or not self._is_followed:
            await turn.advance(None, send)
            return turn.output
        self._is_generating = True
        try:
            await self._routed(turn, send)
        except BaseException:
            self._stop_tracking(Answered(self._key, "failed"))
            raise
        finally:
            self._is_generating = False
        return turn.output

    async def _routed(self, turn: Turn, send: Send) -> None:
        report: Called | Answered = Called(self._key, len(turn.context))
        while True:
            route = await self._link.ask(report) if self._is_followed else None
            try:
                answer, goes_on = await turn.advance(route, send)
            except ServerLeft:
                report = Answered(self._key, "server_left")
                continue
            report = Answered(self._key, "paused" if goes_on else "finished", *answer)
            if not goes_on:
                break
        if not turn.output.token_ids:  # It was aborted immediately, and a workload cannot have an empty turn.
            self._stop_tracking(Answered(self._key, "failed"))
        elif self._is_followed:
            self._link.tell(report)

    def end(self, reward: float | None = None) -> None:
        """Report to the driver that the trajectory's agent loop has ended. Later calls do nothing."""
        ended = Ended(self._key, math.nan if reward is None else float(reward))
        self._stop_tracking(Answered(self._key, "failed") if self._is_generating else ended)

    def _stop_tracking(self, message: Answered | Ended) -> None:
        if self._is_followed:
            self._is_followed = False
            self._link.tell(message)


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
            _say_once("a sample has several calls at once, and the record has only the first")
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
