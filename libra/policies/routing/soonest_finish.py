"""The routing core that `cmlfq_cost` and `oracle` share, which minimizes the total finish time.

`cmlfq_cost` supplies estimated lengths and `oracle` true ones, so comparing them isolates the value of
knowing the lengths.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from libra.core.actions import AbortTurn, Action, MigrateTrajectory
from libra.core.events import Event, MetricsSampled, ReplicaReady, TurnFinished
from libra.core.ids import Place, ReplicaId
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.routing.cache_moves import CacheMoves
from libra.policies.routing.finish_time import Chosen, FinishTimes, RestOf
from libra.policies.routing.placement import Placement


@dataclass(frozen=True, slots=True)
class TurnMoves:
    """The limits on migrating trajectories in the middle of a turn.

    Attributes:
        limit: The maximum migrations per metrics poll.
        min_gain: The minimum gain, as a fraction of the cost of staying.
    """

    limit: int
    min_gain: float


class SoonestFinish:
    """Routes each turn to the replica that minimizes the total predicted finish time of all trajectories.

    Each metrics poll may also migrate a few running turns. A newly started replica may take its whole share
    at once, in proportion to its GPUs, because turns piled up on the others while it was down.

    Args:
        rest_of: Predicts a trajectory's remaining output tokens.
        moves: Starts KV cache migrations as tool calls begin, or None if engines cannot copy caches.
        about: Text before the token count in logged reasons, as in "about 500 tokens left".
    """

    def __init__(
        self,
        finish: FinishTimes,
        rest_of: RestOf,
        turn_moves: TurnMoves,
        *,
        moves: CacheMoves | None,
        about: str = "",
    ) -> None:
        self.finish = finish
        self.moves = moves
        self._rest_of = rest_of
        self._turn_moves = turn_moves
        self._about = about
        self._placement = Placement(self._choose)
        self._now = 0.0

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Place ready turns and start migrations. Call this on every event, after updating the length predictor."""
        self._now = now
        self.finish.on_event(event, view)
        if self.moves is not None:
            self.moves.on_event(now, event, view)
            if isinstance(event, TurnFinished):
                return self._on_turn_finished(self.moves, event, view)
        if isinstance(event, (MetricsSampled, ReplicaReady)):
            return self._move_turns(event, view)
        return self._placement.on_event(event, view)

    def _on_turn_finished(
        self, moves: CacheMoves, event: TurnFinished, view: ClusterView
    ) -> Iterator[Action]:
        yield from moves.as_tool_begins(event, view)
        yield from self._placement.on_event(event, view)

    def _move_turns(self, event: MetricsSampled | ReplicaReady, view: ClusterView) -> Iterator[Action]:
        """Place queued turns, then abort running turns that would be better off on another replica.

        An aborted turn keeps its tokens and is placed again.
        """
        yield from self._placement.on_event(event, view)
        limit, min_gain = self._turn_moves.limit, self._turn_moves.min_gain
        if limit and isinstance(event, ReplicaReady):
            num_gpus = sum(replica.tp for replica in view.replicas.values() if replica.wanted)
            limit = view.count(Place.GENERATING) * event.tp // max(event.tp, num_gpus)
        for trajectory, replica_id, gain in self.finish.moves(
            self._now, view, self._rest_of, min_gain, limit
        ):
            why = f"replica {replica_id} is {gain:.0%} better"
            yield AbortTurn(trajectory.trajectory_id, trajectory.submit_id, why)

    def _choose(
        self, trajectory: TrajectoryView, view: ClusterView
    ) -> tuple[ReplicaId, str] | MigrateTrajectory | None:
        rest_tokens = self._rest_of(trajectory, 0.0)
        why = f"{self._about}{rest_tokens:.0f} tokens left"
        if self.moves is None:
            chosen = self.finish.choose(self._now, trajectory, rest_tokens, view)
        else:
            chosen = self.moves.choose(trajectory, rest_tokens, why, view)
        if not isinstance(chosen, Chosen):
            return chosen
        return chosen.replica_id, f"{why}, moves for {chosen.gain:.0%}" if chosen.gain else why
