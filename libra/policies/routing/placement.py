"""The loop that routers share: finds the trajectories that need a replica and queues those that get none.

A router supplies `choose(trajectory, view) -> replica or None`, which is called when a turn is ready. Queued
trajectories are retried by `rank`, then by arrival, when capacity may have appeared. The first failure ends the pass,
which bounds its cost and keeps later arrivals from overtaking.
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush
from numbers import Integral
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast

from libra.core import events as ev
from libra.core.actions import Action, MigrateTrajectory, SubmitTurn
from libra.core.ids import Place, ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView, TrajectoryView
from libra.policies._answers import WrongAnswer, check_callable

T = TypeVar("T")


class WaitingLine(Generic[T]):
    """A queue ordered by rank, then by arrival. Adding and taking out cost time logarithmic in its length."""

    __slots__ = ("_number", "heap")

    def __init__(self) -> None:
        self.heap: list[tuple[int, int, T]] = []  # to be read only: whether it is empty, without a call
        self._number = 0  # breaks ties, so what waits is never compared

    def __len__(self) -> int:
        return len(self.heap)

    @property
    def first(self) -> T:
        """Who is next. Raises IndexError when nobody waits."""
        return self.heap[0][2]

    @property
    def first_rank(self) -> int:
        """The rank of who is next. Raises IndexError when nobody waits."""
        return self.heap[0][0]

    def add(self, who: T, rank: int = 0) -> None:
        """Get in line."""
        heappush(self.heap, (rank, self._number, who))
        self._number += 1

    def pop(self) -> T:
        """Take out who is next."""
        return heappop(self.heap)[2]


Choose: TypeAlias = Callable[[TrajectoryView, ClusterView], tuple[ReplicaId, str] | MigrateTrajectory | None]
"""A ready replica for the trajectory's next turn and the reason, or `None` when it has to wait. Or a copy of its
cache that goes before: once this has ended the trajectory is offered again."""

Rank: TypeAlias = Callable[[TrajectoryView], int]
"""Lower is served first: among those that wait, and in engines that order by priority. Asked when it is ready."""

_READY: Final = Place.READY
_SERVING: Final = ReplicaStatus.READY
_CHOICE: Final = (
    'it must return the id of a replica and a reason, as in (0, "fewest requests"), or None to wait'
)


class Placement:
    """Turns events into `SubmitTurn` actions by a router's `choose`; first come first served without a `rank`.

    max_tokens: of each `SubmitTurn`. `choose` is asked again for the rest of a longer turn.
    """

    __slots__ = ("_choose", "_max_tokens", "_rank", "_waiting")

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
        self._waiting: WaitingLine[TrajectoryId] = WaitingLine()

    def __len__(self) -> int:
        """Trajectories that wait for room; those that were dropped meanwhile count until they are passed over."""
        return len(self._waiting)

    def on_event(self, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Submit the turn that has become ready, then those that waited if room may have appeared."""
        ready = became_ready(event, view)
        if ready is not None:
            return self.offer(ready, view)
        if not self._waiting.heap:
            return ()
        match event:
            case ev.ReplicaReady() if others_are_waking(view):
                return ()
            case (
                ev.TurnFinished()
                | ev.TrajectoryFinished()
                | ev.ReplicaReady()
                | ev.WeightsLoaded()
                | ev.TrainStepFinished()  # stale ones may have been dropped
                | ev.ActionFailed()  # a replica that was to drain or stop serves on
                | ev.MetricsSampled()  # now and then, whoever made room
                | ev.PeerLoadsSampled()
                | ev.TimerFired()  # the same: policies act on timers
                | ev.ToolReturned()  # of one that a policy before this one dropped or migrated
                | ev.TrajectoryStarted()
                | ev.TurnFailed()
                | ev.TrajectoryMigrated()
                | ev.TrajectoriesDropped()
            ):
                return self._drain(view)
            case _:
                return ()

    def offer(self, trajectory: TrajectoryView, view: ClusterView) -> tuple[Action, ...]:
        """Submit a turn that is ready, or let it wait."""
        rank = 0
        if self._rank is not None:
            rank = self._rank(trajectory)
            if type(rank) is not int and not isinstance(rank, Integral):
                raise WrongAnswer.of(self._rank, rank, "a rank must be a whole number")
        # One that is under way goes before those that have not begun: its prefix is in memory.
        if not self._waiting.heap or rank < self._waiting.first_rank or _is_home_ready(trajectory, view):
            chosen = self._choose(trajectory, view)
            if chosen is not None:
                return (self._asked(trajectory, chosen, rank),)
        self._waiting.add(trajectory.trajectory_id, rank)
        return ()

    def _drain(self, view: ClusterView) -> Iterator[Action]:
        waiting = self._waiting
        while waiting:
            rank = waiting.first_rank
            trajectory = view.trajectories.get(waiting.first)
            if trajectory is None or not wants_replica(trajectory):
                waiting.pop()  # one that migrates is offered again when that has ended
                continue
            chosen = self._choose(trajectory, view)
            if chosen is None:
                return
            waiting.pop()
            yield self._asked(trajectory, chosen, rank)

    def _asked(self, trajectory: TrajectoryView, chosen: Any, priority: int) -> Action:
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
    """Whether colocated replicas are still waking. The first one up would otherwise take every waiting turn."""
    starting = ReplicaStatus.STARTING
    return view.trainer.colocated and any(each.status is starting for each in view.replicas.values())


def wants_replica(trajectory: TrajectoryView) -> bool:
    """Whether its next turn may be submitted now."""
    return trajectory.place is _READY and not trajectory.migrating


def became_ready(event: ev.Event, view: ClusterView) -> TrajectoryView | None:
    """The trajectory whose turn may be submitted since this event; `None` where a policy before has dropped it."""
    match event:
        case ev.TurnFinished():  # the most frequent one: no need to look through the others
            return None
        case ev.ToolReturned() | ev.TrajectoryStarted() | ev.TurnFailed() | ev.TrajectoryMigrated():
            trajectory_id = event.trajectory_id
        case ev.ActionFailed() if isinstance(view.closed, MigrateTrajectory):
            trajectory_id = view.closed.trajectory_id
        case _:
            return None
    trajectory = view.trajectories.get(trajectory_id)
    return trajectory if trajectory is not None and wants_replica(trajectory) else None


def _is_home_ready(trajectory: TrajectoryView, view: ClusterView) -> bool:
    home = view.replicas.get(trajectory.replica_id)
    return home is not None and home.status is _SERVING
