"""Simulated engine requests for a trajectory's turns, and the events that report their outcomes."""

from collections.abc import Callable
from operator import truediv
from typing import Any, Final

from libra.core import events as ev
from libra.core.ids import ActionId, FailureKind, NextStep, ReplicaId, WeightVersion
from sim.backend.episodes import Episode
from sim.engine.base import Request
from sim.engine.clock import TICKS_PER_S, to_seconds

_TOOL: Final = NextStep.TOOL
_END: Final = NextStep.END


class TurnRequest(Request):
    """An engine request that also identifies its trajectory, turn, action and replica.

    The fields are set after construction, because a custom constructor would add a call to every turn.
    """

    __slots__ = ("action_id", "episode", "is_limited", "replica_id", "turn")

    action_id: ActionId
    episode: Episode
    is_limited: bool
    replica_id: ReplicaId
    turn: int


class AsideRequest(Request):
    """An engine request for one turn of an evaluation, which runs without the controller's knowledge."""

    __slots__ = ("ended",)

    ended: Callable[[FailureKind | None], None]


def finished_event(request: TurnRequest) -> ev.TurnFinished:
    """Return the `TurnFinished` event for a request that has generated all its tokens."""
    episode, turn = request.episode, request.turn
    episode.num_generated = 0
    columns = episode.columns
    version_first: Any = request.version_first  # Avoids a call to `WeightVersion(...)`.
    version_last: Any = request.version_last
    return ev.TurnFinished(
        request.action_id,
        episode.trajectory_id,
        turn,
        request.replica_id,
        request.prompt_tokens,
        request.output_tokens,
        request.cached_tokens,
        request.recomputed_tokens,
        request.num_preemptions,
        version_first,
        version_last,
        request.version_token_sum,
        truediv(request.submitted_t, TICKS_PER_S),  # Same as `to_seconds`, but twice as fast.
        truediv(request.started_t, TICKS_PER_S),
        truediv(request.first_token_t, TICKS_PER_S),
        truediv(request.end_t, TICKS_PER_S),
        _END if turn + 1 == episode.num_turns else _TOOL,
        columns.tool_names[columns.tool[episode.row + turn]],
    )


def failed_event(request: TurnRequest, kind: FailureKind) -> ev.TurnFailed:
    """Return the `TurnFailed` event for a request, and keep its partial output in the trajectory's context."""
    request.episode.num_generated += request.num_emitted
    return ev.TurnFailed(
        request.action_id,
        request.episode.trajectory_id,
        request.turn,
        request.replica_id,
        kind,
        request.prompt_tokens,
        request.num_emitted,
        max(0, request.cached_tokens),
        request.recomputed_tokens,
        request.num_preemptions,
        WeightVersion(request.version_first),
        WeightVersion(request.version_last),
        request.version_token_sum,
        to_seconds(request.submitted_t),
        to_seconds(request.end_t),
        to_seconds(request.started_t) if request.num_emitted else -1.0,
        to_seconds(min(request.first_token_t, request.end_t)) if request.num_emitted else -1.0,
    )
