"""The state of a simulated rollout replica across restarts.

Requests to a crashed replica hang until a health check detects the crash. Each request then gets its own
failure event, because every action must end with exactly one event (invariant I6).
"""

from collections.abc import Callable

from libra.core import events as ev
from libra.core.actions import StartReplica, SubmitTurn
from libra.core.errors import UserError
from libra.core.ids import ActionId, FailureKind, ReplicaId
from libra.core.ports import Emit, turn_unserved
from sim.backend.episodes import Episode
from sim.backend.plan import ReplicaPlan
from sim.backend.turn_request import TurnRequest, failed_event
from sim.engine.base import Engine, Path
from sim.engine.clock import to_seconds
from sim.engine.cost import CostTable


class Unnoticed:
    """The requests that hang on a crashed replica until the crash is detected, in request order.

    Attributes:
        turns: The turns that the replica was generating when it crashed.
        never_begun: The turns submitted after the crash, with their submission times in seconds.
        actions: The pending weight loads, drains and stops.
    """

    __slots__ = ("actions", "never_begun", "turns")

    def __init__(self) -> None:
        self.turns: list[TurnRequest] = []
        self.never_begun: list[tuple[ActionId, SubmitTurn, float]] = []
        self.actions: list[ActionId] = []

    def notice(self, replica_id: ReplicaId, now_t: int, emit: Emit) -> None:
        """Emit `ReplicaLost` for the detected crash, then a failure event for each hanging request."""
        emit(ev.ReplicaLost(replica_id))
        for request in self.turns:
            request.end_t = now_t
            emit(failed_event(request, FailureKind.REPLICA_LOST))
        for action_id, action, submitted_s in self.never_begun:
            emit(turn_unserved(action_id, action, FailureKind.REPLICA_LOST, submitted_s, to_seconds(now_t)))
        for action_id in self.actions:
            emit(went_down(action_id, FailureKind.REPLICA_LOST))


class Hold:
    """A reservation that keeps a replica's weights unchanged while an evaluation runs on it.

    Attributes:
        waiting: The actions, such as weight loads, that are deferred until the reservation ends.
        on_wanted: Called whenever an action is deferred.
        on_down: Called if the replica goes down, which ends the reservation.
    """

    __slots__ = ("on_down", "on_wanted", "waiting")

    def __init__(self, on_wanted: Callable[[], None], on_down: Callable[[], None]) -> None:
        self.on_wanted = on_wanted
        self.on_down = on_down
        self.waiting: list[tuple[ActionId, Callable[[], None]]] = []


def went_down(action_id: ActionId, kind: FailureKind) -> ev.ActionFailed:
    """Return the failure event for an action that was pending when its replica went down."""
    return ev.ActionFailed(action_id, kind, "the replica went down")


class Replica:
    """The state of a simulated rollout replica, which persists across crashes and restarts."""

    __slots__ = (
        "engine",
        "hold",
        "num_ranked",
        "plan",
        "present",
        "ready_s",
        "since_s",
        "slow",
        "starting",
        "totals",
        "unnoticed",
    )

    def __init__(self, plan: ReplicaPlan) -> None:
        self.plan = plan
        self.engine: Engine | None = None  # None while the replica is down.
        self.hold: Hold | None = None
        self.unnoticed: Unnoticed | None = None  # Set from a crash until it is detected.
        self.num_ranked = 0  # The number of trajectories assigned to an attention rank so far.
        self.slow = False
        self.starting = False
        # (ready time, end time, engine) of each past instance of the replica.
        self.totals: list[tuple[float, float, Engine]] = []
        self.ready_s = 0.0
        # The start of the current period in the cluster. None before the first start and after a stop.
        self.since_s: float | None = None
        # (start, stop) of each completed period in the cluster. A crash does not end a period.
        self.present: list[tuple[float, float]] = []

    def path_on_rank(self, episode: Episode) -> Path:
        """Return the prefix-cache ids of a trajectory's context, for data-parallel attention.

        Each attention rank has its own KV cache, so ids are renumbered to differ between ranks. Trajectories
        that are new to this replica are assigned to ranks round-robin.
        """
        ranks = self.plan.cost.ranks
        if episode.ranked_on != self.plan.replica_id:
            episode.ranked_on = self.plan.replica_id
            episode.rank = self.num_ranked % ranks
            self.num_ranked += 1
        return tuple([(chain * ranks + episode.rank, blocks) for chain, blocks in episode.path])

    def check_start(self, action: StartReplica) -> None:
        """Raise `UserError` unless the replica is known to be down and `action` keeps its TP size and node."""
        if self.engine or self.starting or self.unnoticed:
            raise UserError("it is running or starting")
        if (action.tp, action.node_id) != (self.plan.tp, self.plan.node_id):
            raise UserError(
                f"the replica is registered with TP {self.plan.tp} on node {self.plan.node_id}; use a new id "
                "to change either"
            )

    @property
    def cost(self) -> CostTable:
        """The engine's step cost table, which is the slower one while the replica is a straggler."""
        return self.plan.slow_cost if self.slow else self.plan.cost

    def set_slow(self, slow: bool) -> None:
        """Make the replica a straggler, or restore its normal speed."""
        self.slow = slow
        if self.engine is not None:
            self.engine.set_cost(self.cost)

    def came(self, now_s: float) -> None:
        """Record the time at which the replica became ready to serve."""
        self.ready_s = now_s
        if self.since_s is None:
            self.since_s = now_s

    def left(self, now_s: float) -> None:
        """Record the end of the replica's time in the cluster, at a stop or at the end of the run."""
        if self.since_s is not None:
            self.present.append((self.since_s, now_s))
            self.since_s = None
