"""A simulated replica across restarts, including the time between its death and the health check that detects it.

Requests hang during that time. Each then ends with its own failure event (I6).
"""

from collections.abc import Callable

from libra.core import events as ev
from libra.core.actions import StartReplica, SubmitTurn
from libra.core.errors import UserError
from libra.core.ids import ActionId, FailureKind, ReplicaId
from libra.core.ports import Emit, turn_unserved
from sim.model.clock import to_seconds
from sim.model.engine.base import Engine, Path
from sim.model.engine.cost import CostTable
from sim.model.world.episodes import Episode
from sim.model.world.plan import ReplicaPlan
from sim.model.world.turn_request import TurnRequest, failed_event


class Unnoticed:
    """What such a replica owes an answer, each kind in the order in which it was asked.

    turns: those that it was generating. never_begun: those sent since, and when (s). actions: loads, drains, stops.
    """

    __slots__ = ("actions", "never_begun", "turns")

    def __init__(self) -> None:
        self.turns: list[TurnRequest] = []
        self.never_begun: list[tuple[ActionId, SubmitTurn, float]] = []
        self.actions: list[ActionId] = []

    def notice(self, replica_id: ReplicaId, now_t: int, emit: Emit) -> None:
        """The death is known now, and with it the end of everything."""
        emit(ev.ReplicaLost(replica_id))
        for request in self.turns:
            request.end_t = now_t
            emit(failed_event(request, FailureKind.REPLICA_LOST))
        for action_id, action, submitted_s in self.never_begun:
            emit(turn_unserved(action_id, action, FailureKind.REPLICA_LOST, submitted_s, to_seconds(now_t)))
        for action_id in self.actions:
            emit(went_down(action_id, FailureKind.REPLICA_LOST))


class Hold:
    """An evaluation's claim on a replica's weights. waiting: the actions that it holds up.

    on_wanted: called for each of those. on_down: called if the replica goes down, which ends the hold.
    """

    __slots__ = ("on_down", "on_wanted", "waiting")

    def __init__(self, on_wanted: Callable[[], None], on_down: Callable[[], None]) -> None:
        self.on_wanted = on_wanted
        self.on_down = on_down
        self.waiting: list[tuple[ActionId, Callable[[], None]]] = []


def went_down(action_id: ActionId, kind: FailureKind) -> ev.ActionFailed:
    """What else was pending on a replica ends with it."""
    return ev.ActionFailed(action_id, kind, "the replica went down")


class Replica:
    """A replica over its lives."""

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
        self.engine: Engine | None = None  # None while down
        self.hold: Hold | None = None
        self.unnoticed: Unnoticed | None = None  # from its death until that is known
        self.num_ranked = 0  # trajectories that were given one of its attention ranks
        self.slow = False
        self.starting = False
        self.totals: list[tuple[float, float, Engine]] = []  # (ready, gone, engine) of each life
        self.ready_s = 0.0
        self.since_s: float | None = None  # there since; None before it came and once it was stopped
        self.present: list[tuple[float, float]] = []  # (came, was stopped), over losses, once that has ended

    def path_on_rank(self, episode: Episode) -> Path:
        """The trajectory's context under chain ids that only its own attention rank knows. The ranks take turns."""
        ranks = self.plan.cost.ranks
        if episode.ranked_on != self.plan.replica_id:
            episode.ranked_on = self.plan.replica_id
            episode.rank = self.num_ranked % ranks
            self.num_ranked += 1
        return tuple([(chain * ranks + episode.rank, blocks) for chain, blocks in episode.path])

    def check_start(self, action: StartReplica) -> None:
        """Raise UserError where it cannot be started now."""
        if self.engine or self.starting or self.unnoticed:
            raise UserError("it is running or starting")
        if (action.tp, action.node_id) != (self.plan.tp, self.plan.node_id):
            raise UserError(
                f"the replica is registered with TP {self.plan.tp} on node {self.plan.node_id}; use a new id "
                "to change either"
            )

    @property
    def cost(self) -> CostTable:
        """Of its steps, as fast or slow as it is now."""
        return self.plan.slow_cost if self.slow else self.plan.cost

    def set_slow(self, slow: bool) -> None:
        """It becomes a straggler, or is none any more."""
        self.slow = slow
        if self.engine is not None:
            self.engine.set_cost(self.cost)

    def came(self, now_s: float) -> None:
        """It is up."""
        self.ready_s = now_s
        if self.since_s is None:
            self.since_s = now_s

    def left(self, now_s: float) -> None:
        """It was stopped, or the run is over."""
        if self.since_s is not None:
            self.present.append((self.since_s, now_s))
            self.since_s = None
