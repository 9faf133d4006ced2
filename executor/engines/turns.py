"""One turn on a real engine: its queueing time and the event that ends it.

Engines do not report when a request leaves their queue, so the driver mirrors the queue from `max_num_seqs`. That is
exact unless KV cache or token budget delay admission; the time of the first token bounds it.
"""

import asyncio
import heapq
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Protocol

from executor.engines._http.client import Generation
from executor.engines._http.features import ParseRequest
from executor.engines._http.wire import GenerateResult, VersionSpan
from executor.tasks.episodes import TurnPrompt
from libra.core import events as ev
from libra.core._continuation import PAUSED, Continuation
from libra.core.actions import SubmitTurn
from libra.core.ids import ActionId, FailureKind, NextStep, TrajectoryId, WeightVersion


class SlotLedger:
    """Keys are requests under way; the lowest (priority, arrival) waiting gets the next free slot."""

    def __init__(self, num_slots: int) -> None:
        self._free = num_slots
        self._waiting: list[tuple[int, int, int]] = []  # (priority, arrival, key)
        self._arrivals = 0
        self._started_s: dict[int, float] = {}
        self._queued: set[int] = set()

    def enter(self, key: int, priority: int, now_s: float) -> None:
        """A request was sent."""
        if self._free > 0:
            self._free -= 1
            self._started_s[key] = now_s
            return
        heapq.heappush(self._waiting, (priority, self._arrivals, key))
        self._arrivals += 1
        self._queued.add(key)

    def leave(self, key: int, now_s: float) -> float | None:
        """It has ended; when it had started, None if it never did."""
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
        """Whether it has left the queue."""
        return key in self._started_s


NO_VERSION = WeightVersion(-1)


@dataclass(frozen=True, slots=True)
class TurnOutcome:
    """What the environment does after a turn. tool_name: empty where the episode ends."""

    next_step: NextStep
    tool_name: str = ""


class TurnStore(Protocol):
    """Who knows the episodes' tokens. Called from the event loop, and must not block it."""

    def prompt_of(self, trajectory_id: TrajectoryId) -> TurnPrompt:
        """What to ask of the engine; asked once for each submitted turn. max_tokens fits into the context."""
        ...

    def context_of(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        """Its tokens so far; the next turn's prompt begins with them."""
        ...

    def engine_text(self, token_ids: Sequence[int]) -> str:
        """The text of tokens in which an engine looks for stop strings."""
        ...

    def parse_request(self, trajectory_id: TrajectoryId, result: GenerateResult) -> ParseRequest | None:
        """What the engine's parser is to read of a turn that `result` completes; None for nothing. Keeps nothing."""
        ...

    def on_turn_end(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> TurnOutcome:
        """The whole turn; before its `TurnFinished`. Every token's weight version is filled in."""
        ...

    def on_turn_failed(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> None:
        """What there is of a turn that was aborted or lost, to be kept; before its `TurnFailed`."""
        ...

    def after_turn(self, trajectory_id: TrajectoryId, turn: int) -> None:
        """Its `TurnFinished` has been emitted: the environment goes on."""
        ...


@dataclass(frozen=True, slots=True)
class Mark:
    """A weight load that the turn went through: after how many messages, to which version, and at which cost."""

    num_messages: int
    version: WeightVersion
    recomputed: bool


@dataclass(slots=True, eq=False)
class Turn:
    """A turn under way. version: that of the weights that served when it was sent.

    parsing: all its tokens are here, and the engine's parser reads them. is_limited: the action's `max_tokens`
    is less than the turn may have. stays_whole: its sampling cannot be continued, so a cut keeps no token.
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
        """The tokens of the result that belong to the turn, with their versions and the turn's finish reason."""
        if self.stays_whole:
            return self.stamped(result)
        max_tokens = inf if self.is_limited else self.generation.request.max_tokens
        count, reason = self.continuation.ending(result.token_ids, result.finish_reason, max_tokens)
        return self.stamped(result).first_tokens(count, reason)

    def is_paused(self, result: GenerateResult) -> bool:
        """Whether only its request has ended, as at the action's `max_tokens`, and it has to be continued."""
        return self.settled(result).finish_reason == PAUSED

    def note_load(self, version: WeightVersion, recomputed: bool) -> None:
        """New weights come under it now; recomputed: its KV is computed again."""
        if not self.parsing:
            self.marks.append(Mark(self.generation.num_messages, version, recomputed))

    def stamped(self, result: GenerateResult) -> GenerateResult:
        """The result with the weight version of each token, from the loads seen where the engine tells none.

        A mark lies where the driver had read so far, up to a message before where the engine was.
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

    def _costs(self, result: GenerateResult) -> tuple[int, int]:
        """Tokens computed again because of loads, and how often that was."""
        recomputed = [mark for mark in self.marks if mark.recomputed]
        tokens = sum(self.prompt_tokens + _tokens_at(result, mark.num_messages) for mark in recomputed)
        return tokens, len(recomputed)

    def finished_event(
        self, result: GenerateResult, outcome: TurnOutcome, started_s: float | None
    ) -> ev.TurnFinished:
        """It has all its tokens. started_s: when the driver thinks that it left the queue."""
        first_s = result.first_token_at if result.first_token_at >= 0 else result.ended_at
        if result.queue_s is not None:
            started_s = self.submitted_s + result.queue_s
        started_s = first_s if started_s is None else min(max(self.submitted_s, started_s), first_s)
        first_version, last_version, version_sum = _versions(result)
        recomputed_tokens, num_preemptions = self._costs(result)
        return ev.TurnFinished(
            self.action_id,
            self.action.trajectory_id,
            self.action.turn,
            self.action.replica_id,
            self.prompt_tokens,
            len(result.token_ids),
            max(0, result.cached_tokens),
            recomputed_tokens,
            num_preemptions,
            first_version,
            last_version,
            version_sum,
            self.submitted_s,
            started_s,
            first_s,
            result.ended_at,
            outcome.next_step,
            outcome.tool_name,
        )

    def failed_event(self, result: GenerateResult, kind: FailureKind, now_s: float) -> ev.TurnFailed:
        """It ended early."""
        started_s = first_s = min(result.first_token_at, now_s) if result.token_ids else -1.0
        if result.queue_s is not None:
            started_s = min(self.submitted_s + result.queue_s, first_s)
        first_version, last_version, version_sum = _versions(result)
        recomputed_tokens, num_preemptions = self._costs(result)
        return ev.TurnFailed(
            self.action_id,
            self.action.trajectory_id,
            self.action.turn,
            self.action.replica_id,
            kind,
            self.prompt_tokens,
            len(result.token_ids),
            max(0, result.cached_tokens),
            recomputed_tokens,
            num_preemptions,
            first_version,
            last_version,
            version_sum,
            self.submitted_s,
            now_s,
            started_s,
            first_s,
        )


def _tokens_at(result: GenerateResult, num_messages: int) -> int:
    ends = result.message_ends[:num_messages]
    return min(ends[-1], len(result.token_ids)) if ends else 0


def _versions(result: GenerateResult) -> tuple[WeightVersion, WeightVersion, int]:
    """Of the first token, of the last, and the sum over all."""
    versions = result.versions()
    if not versions:
        return NO_VERSION, NO_VERSION, 0
    return WeightVersion(versions[0]), WeightVersion(versions[-1]), sum(versions)
