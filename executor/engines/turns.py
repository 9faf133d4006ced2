"""Bookkeeping for turns on real engines: queue times, weight versions and final events.

Not all engines report when a request leaves their queue, so the driver estimates that time by simulating a
queue with `max_num_seqs` slots. The estimate is too early if the KV cache or token budget delays admission.
It is never later than the first token's arrival.
"""

import asyncio
import heapq
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Protocol

from executor.engines.http.client import Generation
from executor.engines.http.features import ParseRequest
from executor.engines.http.wire import GenerateResult, VersionSpan
from executor.tasks.episodes import TurnPrompt
from libra.core import events as ev
from libra.core.actions import SubmitTurn
from libra.core.continuation import Continuation
from libra.core.ids import ActionId, FailureKind, NextStep, TrajectoryId, WeightVersion


class SlotLedger:
    """A mirror of an engine's request queue, used to estimate when each request starts running.

    A free slot goes to the waiting request with the lowest (priority, arrival).
    """

    def __init__(self, num_slots: int) -> None:
        self._free = num_slots
        self._waiting: list[tuple[int, int, int]] = []  # (priority, arrival, key)
        self._arrivals = 0
        self._started_s: dict[int, float] = {}
        self._queued: set[int] = set()

    def enter(self, key: int, priority: int, now_s: float) -> None:
        """Record a sent request, which takes a free slot or joins the queue."""
        if self._free > 0:
            self._free -= 1
            self._started_s[key] = now_s
            return
        heapq.heappush(self._waiting, (priority, self._arrivals, key))
        self._arrivals += 1
        self._queued.add(key)

    def leave(self, key: int, now_s: float) -> float | None:
        """Remove an ended request and return its start time, or None if it never left the queue."""
        if key in self._queued:
            self._queued.discard(key)
            return None
        started_s = self._started_s.pop(key)
        self._free += 1
        while self._waiting and self._free > 0:
            successor = heapq.heappop(self._waiting)[2]
            if successor in self._queued:
                self._queued.discard(successor)
                self._started_s[successor] = now_s
                self._free -= 1
        return started_s

    def has_started(self, key: int) -> bool:
        """Return whether the request has left the queue and is running."""
        return key in self._started_s


NO_VERSION = WeightVersion(-1)


@dataclass(frozen=True, slots=True)
class TurnOutcome:
    """What the environment does after a turn. `tool_name` is empty if the episode ends."""

    next_step: NextStep
    tool_name: str = ""


class TurnStore(Protocol):
    """The interface to the store of each trajectory's tokens. Methods must not block the event loop."""

    def prompt_of(self, trajectory_id: TrajectoryId) -> TurnPrompt:
        """Return the prompt and sampling settings for a turn, with `max_tokens` fitted to the context.

        This is called once per submitted turn.
        """
        ...

    def context_of(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        """Return the trajectory's tokens so far, which are a prefix of its next prompt."""
        ...

    def engine_text(self, token_ids: Sequence[int]) -> str:
        """Decode tokens into the text that an engine searches for stop strings."""
        ...

    def parse_request(self, trajectory_id: TrajectoryId, result: GenerateResult) -> ParseRequest | None:
        """Return the tool-call parsing request for a completed turn, or None if not needed. Has no side effects."""
        ...

    def on_turn_end(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> TurnOutcome:
        """Store a completed turn and return the environment's next step.

        This is called before `TurnFinished` is emitted, with every token's weight version filled in.
        """
        ...

    def on_turn_failed(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> None:
        """Store the partial output of an aborted or lost turn, before `TurnFailed` is emitted."""
        ...

    def after_turn(self, trajectory_id: TrajectoryId, turn: int) -> None:
        """Let the environment continue, after `TurnFinished` has been emitted."""
        ...


@dataclass(frozen=True, slots=True)
class Mark:
    """A record of a weight load that happened while a turn was generating.

    Attributes:
        num_messages: The number of stream messages received before the load.
        recomputed: Whether the turn's KV cache was recomputed.
    """

    num_messages: int
    version: WeightVersion
    recomputed: bool


@dataclass(slots=True, eq=False)
class Turn:
    """A generation turn in flight on an engine.

    Attributes:
        version: The weight version at submission.
        parsing: Whether generation is complete and the engine is parsing tool calls.
        is_limited: Whether the routing policy capped this request below the turn's token budget, so the turn may
            need further requests.
        stays_whole: Whether sampling cannot be resumed, so an interruption discards all tokens.
    """

    action_id: ActionId
    action: SubmitTurn
    prompt_tokens: int
    generation: Generation
    version: WeightVersion
    submitted_s: float
    task: "asyncio.Task[None] | None" = None
    marks: list[Mark] = field(default_factory=list)
    aborting: bool = False
    parsing: bool = False
    is_limited: bool = False
    stays_whole: bool = False
    continuation: Continuation = field(default_factory=Continuation)

    def settled(self, result: GenerateResult) -> GenerateResult:
        """Return a request's result, trimmed to the end of the turn and with per-token weight versions.

        A turn can span several requests, so the engine may miss its end, such as a stop string split between
        two. The returned finish reason describes the turn, not the request.
        """
        if self.stays_whole:
            return self.stamped(result)
        max_tokens = inf if self.is_limited else self.generation.request.max_tokens
        count, reason = self.continuation.ending(result.token_ids, result.finish_reason, max_tokens)
        return self.stamped(result).first_tokens(count, reason)

    def note_load(self, version: WeightVersion, recomputed: bool) -> None:
        """Record a weight load during this turn, and whether it recomputes the turn's KV cache."""
        if not self.parsing:
            self.marks.append(Mark(self.generation.num_messages, version, recomputed))

    def stamped(self, result: GenerateResult) -> GenerateResult:
        """Return the result with a weight version for each token.

        If the engine reported no versions, they are inferred from how many tokens had arrived at each weight
        load. The inferred switch to a new version may be up to one stream message early.
        """
        if not result.token_ids or (result.version_spans and -1 not in result.versions()):
            return result
        spans, start, version = [], 0, self.version
        for mark in self.marks:
            end = _tokens_at(result, mark.num_messages)
            if end > start:
                spans.append(VersionSpan(version, start, end))
            start, version = end, mark.version
        if len(result.token_ids) > start:
            spans.append(VersionSpan(version, start, len(result.token_ids)))
        return replace(result, version_spans=tuple(spans))

    def _counts(
        self, result: GenerateResult
    ) -> tuple[int, int, int, int, int, WeightVersion, WeightVersion, int]:
        """Return the token counts and weight versions that `TurnFinished` and `TurnFailed` share, in field order."""
        # These weight loads count as preemptions.
        recomputed = [mark for mark in self.marks if mark.recomputed]
        tokens = sum(self.prompt_tokens + _tokens_at(result, mark.num_messages) for mark in recomputed)
        cached = max(0, result.cached_tokens)
        return self.prompt_tokens, len(result.token_ids), cached, tokens, len(recomputed), *_versions(result)

    def finished_event(
        self, result: GenerateResult, outcome: TurnOutcome, started_s: float | None
    ) -> ev.TurnFinished:
        """Build the `TurnFinished` event. `started_s` is the driver's estimate of when the turn left the queue."""
        first_s = result.first_token_at if result.first_token_at >= 0 else result.ended_at
        if result.queue_s is not None:
            started_s = self.submitted_s + result.queue_s
        started_s = first_s if started_s is None else min(max(self.submitted_s, started_s), first_s)
        return ev.TurnFinished(
            self.action_id,
            self.action.trajectory_id,
            self.action.turn,
            self.action.replica_id,
            *self._counts(result),
            self.submitted_s,
            started_s,
            first_s,
            result.ended_at,
            outcome.next_step,
            outcome.tool_name,
        )

    def failed_event(self, result: GenerateResult, kind: FailureKind, now_s: float) -> ev.TurnFailed:
        """Build the `TurnFailed` event for a turn that ended early."""
        started_s = first_s = min(result.first_token_at, now_s) if result.token_ids else -1.0
        if result.queue_s is not None:
            started_s = min(self.submitted_s + result.queue_s, first_s)
        return ev.TurnFailed(
            self.action_id,
            self.action.trajectory_id,
            self.action.turn,
            self.action.replica_id,
            kind,
            *self._counts(result),
            self.submitted_s,
            now_s,
            started_s,
            first_s,
        )


def _tokens_at(result: GenerateResult, num_messages: int) -> int:
    ends = result.message_ends[:num_messages]
    return min(ends[-1], len(result.token_ids)) if ends else 0


def _versions(result: GenerateResult) -> tuple[WeightVersion, WeightVersion, int]:
    """Return the weight versions of the first and last tokens, and their sum over all tokens."""
    versions = result.versions()
    if not versions:
        return NO_VERSION, NO_VERSION, 0
    return WeightVersion(versions[0]), WeightVersion(versions[-1]), sum(versions)
