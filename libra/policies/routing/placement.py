"""The dispatch loop that routers share, which submits ready turns and queues those without a replica.

A router supplies `choose(trajectory, view)`, which picks the replica for a ready turn. Queued trajectories are
retried by `rank`, then by arrival, whenever capacity may have been freed. The first failure ends the pass,
which bounds its cost and keeps later arrivals from overtaking.
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush
from numbers import Integral
from typing import Any, Final, TypeAlias, cast

from libra.core import events as ev
from libra.core.actions import Action, MigrateTrajectory, SubmitTurn
from libra.core.ids import Place, ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.user_code_checks import WrongAnswer, check_callable

Choose: TypeAlias = Callable[[TrajectoryView, ClusterView], tuple[ReplicaId, str] | MigrateTrajectory | None]
"""A router's callback, which returns a ready replica for a trajectory's next turn and a reason, or None to
wait.

It may instead return a KV cache migration, and is called again when that has ended.
"""

Rank: TypeAlias = Callable[[TrajectoryView], int]
"""A callback that gives a ready turn's priority, in the router's queue and in priority-scheduled engines.
Lower is first. It is called when the turn becomes ready, and not again while the turn is queued.
"""

_READY: Final = Place.READY
_SERVING: Final = ReplicaStatus.READY
_CHOICE: Final = (
    'it must return the id of a replica and a reason, as in (0, "fewest requests"), or None to wait'
)


class Placement:
    """A helper for routers that submits each ready turn to a replica, or queues it until one has capacity.

    Args:
        choose: Returns a replica id and a reason for a trajectory's next turn, or None to wait.
        rank: Returns a turn's priority, lowest first. The default is first come, first served.
        max_tokens: The token limit of each `SubmitTurn`, or 0 for none. `choose` is called again for the rest
            of a longer turn.

    Examples:
        >>> from dataclasses import dataclass
        >>> import sim
        >>> from libra.api import Placement
        >>> @dataclass(frozen=True)
        ... class Config:
        ...     chunk_tokens: int = 4096
        >>> class LeastBusy:
        ...     def __init__(self, config: Config, rng):
        ...         self.placement = Placement(self.choose, max_tokens=config.chunk_tokens)
        ...
        ...     def on_event(self, now, event, view):
        ...         return self.placement.on_event(event, view)
        ...
        ...     def choose(self, trajectory, view):
        ...         least = view.least_turns()
        ...         return least and (least[0], "fewest requests")
        >>> result = sim.run("reasoning", LeastBusy, set={"total_steps": 1})
    """

    __slots__ = ("_choose", "_max_tokens", "_num_arrived", "_rank", "_waiting")

    def __init__(self, choose: Choose, rank: Rank | None = None, max_tokens: int = 0) -> None:
        check_callable("Placement's choose", choose, "trajectory, view")
        if isinstance(cast(object, rank), Integral):
            raise TypeError(
                f"Placement's rank, its second argument, is {rank}; did you mean max_tokens={rank}?"
            )
        if rank is not None:
            check_callable("Placement's rank, its second argument,", rank, "trajectory")
        if not isinstance(cast(object, max_tokens), Integral) or max_tokens < 0:
            raise ValueError(
                f"Placement's max_tokens is {max_tokens!r}; give a whole number, or 0 for no limit"
            )
        self._max_tokens = max_tokens
        self._choose = choose
        self._rank = rank
        # A heap of (rank, arrival number, trajectory).
        self._waiting: list[tuple[int, int, TrajectoryId]] = []
        self._num_arrived = 0

    def __len__(self) -> int:
        """Return the number of queued trajectories, including dropped ones that have not been purged yet."""
        return len(self._waiting)

    def on_event(self, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Submit the turn that this event made ready, or else retry queued turns if capacity may be free."""
        ready = None if type(event) is ev.TurnFinished else became_ready(event, view)  # Saves a call a turn.
        if ready is not None:
            return self.offer(ready, view)
        if not self._waiting:
            return ()
        match event:
            case ev.ReplicaReady() if others_are_waking(view):
                return ()
            case (
                ev.TurnFinished()
                | ev.TrajectoryFinished()
                | ev.ReplicaReady()
                | ev.WeightsLoaded()
                | ev.TrainStepFinished()  # Stale trajectories may have been dropped.
                | ev.ActionFailed()  # A replica that failed to drain or stop keeps serving.
                | ev.MetricsSampled()  # A periodic retry, whatever freed the capacity.
                | ev.PeerLoadsSampled()
                | ev.TimerFired()  # Likewise, since policies act on timers.
                | ev.ToolReturned()  # An earlier policy dropped or migrated this trajectory.
                | ev.TrajectoryStarted()
                | ev.TurnFailed()
                | ev.TrajectoryMigrated()
                | ev.TrajectoriesDropped()
            ):
                return self._drain(view)
            case _:
                return ()

    def offer(self, trajectory: TrajectoryView, view: ClusterView) -> tuple[Action, ...]:
        """Return the action that submits a trajectory's ready turn, or queue the turn and return nothing."""
        rank = 0
        if self._rank is not None:
            rank = self._rank(trajectory)
            if type(rank) is not int and not isinstance(rank, Integral):
                raise WrongAnswer.of(self._rank, rank, "a rank must be a whole number")
        # A running trajectory goes ahead of those that have not started, because its prefix is cached.
        if not self._waiting or rank < self._waiting[0][0] or _is_current_replica_ready(trajectory, view):
            chosen = self._choose(trajectory, view)
            if chosen is not None:
                return (self._action_for(trajectory, chosen, rank),)
        heappush(self._waiting, (rank, self._num_arrived, trajectory.trajectory_id))
        self._num_arrived += 1
        return ()

    def _drain(self, view: ClusterView) -> Iterator[Action]:
        waiting = self._waiting
        while waiting:
            rank, _, trajectory_id = waiting[0]
            trajectory = view.trajectories.get(trajectory_id)
            if trajectory is None or not wants_replica(trajectory):
                heappop(waiting)  # A migrating trajectory is offered again after its migration.
                continue
            chosen = self._choose(trajectory, view)
            if chosen is None:
                return
            heappop(waiting)
            yield self._action_for(trajectory, chosen, rank)

    def _action_for(self, trajectory: TrajectoryView, chosen: Any, priority: int) -> Action:
        if isinstance(chosen, MigrateTrajectory):
            return chosen
        try:
            replica_id, reason = chosen
        except (TypeError, ValueError):
            raise WrongAnswer.of(self._choose, chosen, _CHOICE) from None
        if type(replica_id) is not int and not isinstance(replica_id, Integral):
            raise WrongAnswer.of(self._choose, chosen, _CHOICE)
        return SubmitTurn(
            trajectory.trajectory_id,
            trajectory.turn,
            cast(ReplicaId, replica_id),
            trajectory.prompt_tokens,
            priority,
            str(reason),
            self._max_tokens,
        )


def others_are_waking(view: ClusterView) -> bool:
    """Return whether any colocated replica is still waking up.

    Routers wait for all of them, or the first one up would take every queued turn.
    """
    starting = ReplicaStatus.STARTING
    return view.trainer.colocated and any(each.status is starting for each in view.replicas.values())


def wants_replica(trajectory: TrajectoryView) -> bool:
    """Return whether the trajectory's next turn can be submitted now: it is ready and not migrating."""
    return trajectory.place is _READY and not trajectory.migrating


def became_ready(event: ev.Event, view: ClusterView) -> TrajectoryView | None:
    """Return the trajectory whose next turn this event made ready, or None.

    The result is also None if an earlier policy has dropped the trajectory.
    """
    match event:
        case ev.TurnFinished():  # The most frequent event, so skip the other cases.
            return None
        case ev.ToolReturned() | ev.TrajectoryStarted() | ev.TurnFailed() | ev.TrajectoryMigrated():
            trajectory_id = event.trajectory_id
        case ev.ActionFailed() if isinstance(view.closed, MigrateTrajectory):
            trajectory_id = view.closed.trajectory_id
        case _:
            return None
    trajectory = view.trajectories.get(trajectory_id)
    return trajectory if trajectory is not None and wants_replica(trajectory) else None


def _is_current_replica_ready(trajectory: TrajectoryView, view: ClusterView) -> bool:
    home = view.replicas.get(trajectory.replica_id)
    return home is not None and home.status is _SERVING
