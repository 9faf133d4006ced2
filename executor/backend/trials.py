"""Determines whether an episode failed because of a transient fault, a service outage or the model's answer.

Two replays decide, and neither uses an inference engine. First, episodes that worked earlier are replayed as
controls. If a control fails, a service is down, and the failed episode waits. Then the failed episode is replayed.
It continues if the replay works. Otherwise the model is the cause, except for a failed start or a declared error.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Final, NamedTuple, TypeAlias

from executor.backend.outages import Outages, now_s
from executor.tasks.environments.faults import DECLARED, INFRASTRUCTURE, STALLED
from executor.tasks.outcomes import START, TURN, Cause, Failure
from libra.core.ids import Ending

Replay: TypeAlias = Callable[[], Awaitable[object]]
"""Plays an episode again without a model. It returns a `Failure` if that fails."""

_DOUBT_FRACTION: Final = 0.4
"""The part of the outage limit for which a failure that looks like an outage is retried without proof of one.
The episodes that still work may simply not need the service that is down.
"""
_FIRST_ANSWER_S: Final = 5.0
"""How long any other failure is retried while no episode has worked yet."""
_MAX_MOVES: Final = 2
_MAX_SHOWN: Final = 8


class _Example(NamedTuple):
    reward: float
    replay: Replay


class _Controls:
    """Two recent episodes that succeeded at one stage, such as a tool call, and are replayed to test for an outage.

    They have the lowest and the highest reward, because a judge may be called only for right or for wrong answers.
    """

    def __init__(self, first: _Example) -> None:
        self._lowest = self._highest = first
        self._lock = asyncio.Lock()
        self._num_begun = self._num_ended = 0
        self._failure: Failure | None = None

    def add(self, example: _Example) -> None:
        if example.reward <= self._lowest.reward:
            self._lowest = example
        if example.reward >= self._highest.reward:
            self._highest = example

    async def failure_now(self) -> Failure | None:
        """Replay the known-good episodes afresh, and return any failure. Concurrent callers share replays."""
        num_earlier = self._num_begun
        async with self._lock:
            if self._num_ended <= num_earlier:
                self._num_begun, found = self._num_begun + 1, None
                for example in dict.fromkeys((self._highest, self._lowest)):
                    if (
                        isinstance(result := await example.replay(), Failure)
                        and result.cause is Cause.UNKNOWN
                    ):
                        found = result
                        break
                self._num_ended, self._failure = self._num_begun, found
            return self._failure


class Trials:
    """Retries one environment's failed episodes, to tell transient faults and outages from the model's errors."""

    def __init__(self, outages: Outages) -> None:
        self.outages = outages
        self._controls: dict[tuple[str, str], _Controls] = {}
        self._first_failed_s: dict[tuple[str, str], float] = {}
        self._shown: set[tuple[str, ...]] = set()

    def note_success(self, source: str, stages: Iterable[str], reward: float, replay: Replay) -> None:
        """Remember a successful episode, whose `replay` can later test whether its `stages` (such as tools) work."""
        example = _Example(reward, replay)
        for stage in stages:
            if (source, stage) in self._controls:
                self._controls[source, stage].add(example)
            else:
                self._controls[source, stage] = _Controls(example)

    async def examine[T](
        self, failure: Failure, source: str, retry: Callable[[], Awaitable[T | Failure]]
    ) -> T | Failure:
        """Retry a failed episode, waiting out any outage. Return the retry's result, or the failure with its cause.

        The cause can stay unknown if no episode of the data source `source` has worked yet.

        Raises:
            OutageError: If a service stays down.
        """
        outages, num_moves = self.outages, 0
        with outages.waiting(failure) as wait:
            while failure.cause is Cause.UNKNOWN:
                self._show_first(failure)
                controls = self._controls_for(source, failure.stage)
                if controls and (down := await controls.failure_now()):
                    outages.note_down(wait, down, blocks_starts=True)
                    await outages.pause(wait, down)
                    continue
                if controls and wait.down_s is not None:
                    outages.note_up(wait)
                    wait.began_s = now_s()
                if not isinstance(result := await retry(), Failure):
                    return result
                has_moved, failure = result.stage != failure.stage and num_moves < _MAX_MOVES, result
                num_moves += has_moved
                if (
                    has_moved
                    or failure.cause is not Cause.UNKNOWN
                    or self._controls_for(source, failure.stage) is not controls
                ):
                    continue
                if controls:
                    if failure.kind != INFRASTRUCTURE or now_s() - wait.began_s >= self._doubt_s:
                        return _with_cause(failure, Cause.MODEL)
                elif failure.kind == INFRASTRUCTURE:  # Another episode may yet show that the service works.
                    outages.note_down(wait, failure, blocks_starts=False)
                elif self._has_waited_for_first(source, failure):
                    return _with_cause(failure, Cause.UNKNOWN)
                await outages.pause(wait, failure)
        return failure

    def has_controls(self, source: str, stage: str) -> bool:
        """Return whether the data source has a successful episode to replay as a control for a failed `stage`."""
        return self._controls_for(source, stage) is not None

    @property
    def _doubt_s(self) -> float:
        return _DOUBT_FRACTION * self.outages.limit_s

    def _controls_for(self, source: str, stage: str) -> _Controls | None:
        """Return the data source's episodes that succeeded at `stage`, falling back to any completed episodes."""
        return self._controls.get((source, stage)) or self._controls.get((source, TURN))

    def _has_waited_for_first(self, source: str, failure: Failure) -> bool:
        """Return whether to stop retrying a failure at a stage where no episode has succeeded yet."""
        waited_s = now_s() - self._first_failed_s.setdefault((source, failure.stage), now_s())
        may_be_outage = failure.kind in (DECLARED, STALLED, Ending.TIME)
        return waited_s >= min(self._doubt_s, math.inf if may_be_outage else _FIRST_ANSWER_S)

    def _show_first(self, failure: Failure) -> None:
        """Print the first failure of each kind, and the first traceback of each place that raises."""
        frames = [line for line in failure.traceback.splitlines() if line.startswith("  File ")]
        if (key := (failure.kind, *frames)) not in self._shown and len(self._shown) < _MAX_SHOWN:
            self._shown.add(key)
            first = f"warning: an episode failed, and is tried again: {failure.message}"
            self.outages.say(f"{first}\n{failure.traceback}".rstrip())


def _with_cause(failure: Failure, cause: Cause) -> Failure:
    """Return `failure` with `cause`. Failed starts and errors that the environment declares count as `MACHINE`."""
    return replace(
        failure, cause=Cause.MACHINE if failure.stage == START or failure.kind == DECLARED else cause
    )
