"""The controller's state, including the free GPUs of each node (invariant I11).

Only `libra.core._bookkeeping.reduce` (events) and `libra.core._bookkeeping.apply` (actions) write it; policies read
it as `ClusterView`. Trained and dropped trajectories leave only a count, so memory is proportional to what is in
flight.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from libra.core._bookkeeping.entities import Group, Replica, Trainer, Trajectory
from libra.core._bookkeeping.load_index import LoadIndex, index_of, least_of
from libra.core._bookkeeping.ranks import node_shares
from libra.core._bookkeeping.slots import SlotCounts
from libra.core.actions import Action, MigrateTrajectory, RequeueGroup, ResizeTrainer
from libra.core.events import RunStarted
from libra.core.ids import (
    LIVE_PLACES,
    NO_REPLICA,
    ActionId,
    EndReason,
    GroupId,
    NodeId,
    Place,
    ReplicaId,
    ReplicaStatus,
    Supply,
    TrajectoryId,
    WeightVersion,
)
from libra.core.invariants import MOVES, InvariantViolation
from libra.core.views import SlotUsage

GONE = (ReplicaStatus.STOPPED, ReplicaStatus.LOST)
"""Replicas without GPUs."""
VACANT = (*GONE, ReplicaStatus.ASLEEP)
"""Replicas on whose GPUs a colocated trainer may compute."""


class GpuLedger:
    """`free` is empty, and nothing is counted, where the world does not tell its cluster."""

    __slots__ = ("free", "per_node")

    def __init__(self) -> None:
        self.per_node = 0
        self.free: list[int] = []

    def begin(self, num_nodes: int, gpus_per_node: int) -> None:
        """The cluster is known, and nobody has anything yet."""
        self.per_node = gpus_per_node
        self.free = [gpus_per_node] * num_nodes

    def take(self, node_id: int, count: int, by: object) -> None:
        """`by` has so many more GPUs of a node; fewer where `count` is negative."""
        free = self.free
        if not free:
            return
        if not 0 <= node_id < len(free):
            raise InvariantViolation(11, f"{by} is on node {node_id} of {len(free)}")
        left = free[node_id] - count
        if not 0 <= left <= self.per_node:
            raise InvariantViolation(
                11,
                f"{by} takes {count} GPUs of node {node_id}, of whose {self.per_node} {free[node_id]} are free",
            )
        free[node_id] = left

    def recount(self, replicas: Iterable[Replica], trainer_gpus: Iterable[int]) -> None:
        """Check `free` against a count from scratch. trainer_gpus: by node, of a changing trainer of both layouts."""
        if not self.free:
            return
        free = [self.per_node] * len(self.free)
        for node_id, count in enumerate(trainer_gpus):
            free[node_id] -= count
        for replica in replicas:
            if replica.status not in GONE:
                for node_id, count in node_shares(replica.node_id, replica.tp, self.per_node):
                    free[node_id] -= count
        if free != self.free or min(free) < 0:
            raise InvariantViolation(11, f"free GPUs are {free} by node, and counted as {self.free}")


_ACTIVE = (Place.STARTING, Place.READY, Place.GENERATING, Place.IN_TOOL)


class ClusterState:
    """All that the controller knows. See `ClusterView` for the public part."""

    def __init__(self, *, training: bool, max_head_offpolicyness: int, max_environments: int = 0) -> None:
        self.training = training
        self.max_head_offpolicyness = max_head_offpolicyness
        self.max_environments = max_environments
        self.now = 0.0
        self.supply = Supply.PULL
        self.first_version = WeightVersion(0)
        self.source_exhausted = False
        self.fetching = False
        self.is_fetch_pending = False
        self.num_requeuing = 0
        self.abandoned: dict[ActionId, ReplicaId] = {}  # turns in flight whose trajectories were dropped
        self.trajectories: dict[TrajectoryId, Trajectory] = {}
        self.backlog: dict[TrajectoryId, Trajectory] = {}
        self.prepared: set[TrajectoryId] = set()  # those of the backlog that have an environment
        self.groups: dict[GroupId, Group] = {}
        self.complete_groups: dict[GroupId, Group] = {}
        self.replicas: dict[ReplicaId, Replica] = {}
        self.peer_loads: dict[ReplicaId, tuple[int, int]] = {}  # resident, turns; of unknown replicas, too
        self.trainer = Trainer()
        self.gpus = GpuLedger()
        self.slots = SlotCounts()
        self.pending: dict[ActionId, Action] = {}
        self.closed: Action | None = None
        self.num_arrived = 0
        self.num_groups_started = 0
        self.num_groups_discarded = 0
        self.counts: dict[Place, int] = dict.fromkeys(Place, 0)
        self.num_timers = 0
        self.num_started_work = 0  # pending actions that the world is busy with (timers apart)
        self.end_reason: EndReason | None = None
        self.failure = ""
        self._resident: dict[int, LoadIndex[ReplicaId]] = {}
        self._turns: dict[int, LoadIndex[ReplicaId]] | None = None
        # Both hold until a replica changes its status or its weights.
        self._by_status: dict[ReplicaStatus, tuple[Replica, ...]] = {}
        self._oldest_ready: WeightVersion | None = None

    # -- what policies ask --------------------------------------------------------------------------------

    @property
    def num_active(self) -> int:
        """Trajectories started and not finished."""
        counts = self.counts
        return counts[Place.STARTING] + counts[Place.READY] + counts[Place.GENERATING] + counts[Place.IN_TOOL]

    @property
    def num_prepared(self) -> int:
        """Trajectories of the backlog whose environment was started ahead."""
        return len(self.prepared)

    @property
    def tool_slots(self) -> SlotUsage:
        """The slots for tool calls, and their queue."""
        return self.slots.of_tools(self.counts[Place.IN_TOOL])

    @property
    def reward_slots(self) -> SlotUsage:
        """The slots for rewards, and their queue."""
        return self.slots.of_rewards(self.counts[Place.IN_TOOL])

    @property
    def num_pending(self) -> int:
        """Actions not yet closed."""
        return len(self.pending)

    @property
    def serving_version(self) -> WeightVersion:
        """Oldest version among serving replicas; the published one where none serves."""
        if self._oldest_ready is None:
            ready = self.replicas_in(ReplicaStatus.READY)
            if not ready:
                return self.trainer.published_version
            self._oldest_ready = min([each.weight_version for each in ready])
        return min(self._oldest_ready, self.trainer.published_version)

    @property
    def gpus_per_node(self) -> int:
        """0 where the world does not tell."""
        return self.gpus.per_node

    @property
    def free_gpus(self) -> Sequence[int]:
        """GPUs of each node that nobody has."""
        return self.gpus.free

    def count(self, place: Place) -> int:
        """Trajectories in a place (for TRAINED and DROPPED: over the whole run)."""
        return self.counts[place]

    def replicas_in(self, status: ReplicaStatus) -> Sequence[Replica]:
        """Replicas with a status, in the order of `replicas`."""
        found = self._by_status.get(status)
        if found is None:
            found = tuple([each for each in self.replicas.values() if each.status is status])
            self._by_status[status] = found
        return found

    def tp_degrees(self) -> tuple[int, ...]:
        """TP degrees of ready replicas, ascending."""
        return tuple(tp for tp, index in sorted(self._resident.items()) if len(index))

    def least_resident(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Ready replica with the fewest resident trajectories."""
        return least_of(self._resident, tp)

    def least_turns(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Ready replica with the fewest turns in flight. The index is kept from the first call on."""
        if self._turns is None:
            self._turns = {}
            for replica in self.replicas.values():
                if replica.status is ReplicaStatus.READY:
                    index_of(self._turns, replica.tp).set(replica.replica_id, _turns_on(replica))
        return least_of(self._turns, tp)

    # -- what reduce and apply use ------------------------------------------------------------------------

    def begin(self, event: RunStarted) -> None:
        """The run has started, with these weights on trainer and replicas, and this trainer on its GPUs."""
        trainer, version = self.trainer, event.version
        self.supply = event.supply
        self.first_version = trainer.version = trainer.published_version = version
        trainer.layout, trainer.node_gpus = event.train_layout, event.node_gpus
        self.gpus.begin(event.num_nodes, event.gpus_per_node)
        trainer.colocated, trainer.dedicated_replicas = event.colocated, event.dedicated_replicas
        for node_id, count in enumerate(self._trainer_gpus()):
            self.gpus.take(node_id, count, "the trainer")

    def end_fetch(self, action: Action) -> None:
        """A `FetchPrompts` or a `RequeueGroup` has ended, well or not."""
        if isinstance(action, RequeueGroup):
            self.num_requeuing -= 1
        else:
            self.is_fetch_pending = False
        self.fetching = self.is_fetch_pending or self.num_requeuing > 0

    def move(self, trajectory: Trajectory, target: Place) -> None:
        """Change a trajectory's place (I2)."""
        place = trajectory.place
        if target not in MOVES[place]:
            raise InvariantViolation(2, f"trajectory {trajectory.trajectory_id}: {place} -> {target}")
        counts = self.counts
        counts[place] -= 1
        counts[target] += 1
        trajectory.place = target

    def change_residence(self, trajectory: Trajectory, replica: Replica | None) -> None:
        """The trajectory's prefix now lives on `replica`, or nowhere."""
        old = self.replicas.get(trajectory.replica_id)
        if old is replica:
            return
        if old is not None:
            old.num_resident -= 1
            if old.status is ReplicaStatus.READY:
                self._resident[old.tp].set(old.replica_id, _resident_on(old))
        if replica is None:
            trajectory.replica_id = NO_REPLICA
        else:
            trajectory.replica_id = replica.replica_id
            replica.num_resident += 1
            if replica.status is ReplicaStatus.READY:
                self._resident[replica.tp].set(replica.replica_id, _resident_on(replica))

    def add_turns(self, replica: Replica, change: int) -> None:
        """Count turns in flight on a replica."""
        replica.num_turns += change
        if self._turns is not None and replica.status is ReplicaStatus.READY:
            self._turns[replica.tp].set(replica.replica_id, _turns_on(replica))

    def add_replica(self, replica_id: ReplicaId, tp: int, node_id: NodeId) -> Replica:
        """One that has not been heard of, but perhaps by other routers. It has no GPUs before its status changes."""
        replica = self.replicas[replica_id] = Replica(replica_id, tp, node_id, ReplicaStatus.STOPPED)
        replica.peer_resident, replica.peer_turns = self.peer_loads.get(replica_id, (0, 0))
        self._by_status.clear()
        return replica

    def set_peer_loads(
        self, replica_ids: Sequence[ReplicaId], resident: Sequence[int], turns: Sequence[int]
    ) -> None:
        """What other routers have, in place of what they had: 0 where nothing is said. Linear in replicas."""
        loads = list(zip(resident, turns, strict=True))
        told = self.peer_loads = dict(zip(replica_ids, loads, strict=True))
        if loads and min(map(min, loads)) < 0:
            raise InvariantViolation(7, f"other routers have {loads} on replicas {list(replica_ids)}")
        for replica in self.replicas.values():
            loads_here = told.get(replica.replica_id, (0, 0))
            if loads_here != (replica.peer_resident, replica.peer_turns):
                replica.peer_resident, replica.peer_turns = loads_here
                self.set_status(replica, replica.status)

    def set_version(self, replica: Replica, version: WeightVersion) -> None:
        """Change the version of a replica's weights."""
        replica.weight_version = version
        self._oldest_ready = None

    def set_status(self, replica: Replica, status: ReplicaStatus) -> None:
        """Change a replica's status, who has its GPUs, and whether the load indexes offer it."""
        gone = status in GONE
        if gone != (replica.status in GONE):
            for node_id, count in node_shares(replica.node_id, replica.tp, self.gpus.per_node):
                self.gpus.take(node_id, -count if gone else count, f"replica {replica.replica_id}")
        replica.status = status
        self._by_status.clear()
        self._oldest_ready = None
        if status is ReplicaStatus.READY:
            index_of(self._resident, replica.tp).set(replica.replica_id, _resident_on(replica))
            if self._turns is not None:
                index_of(self._turns, replica.tp).set(replica.replica_id, _turns_on(replica))
            return
        for indexes in (self._resident, self._turns or {}):
            if replica.tp in indexes:
                indexes[replica.tp].discard(replica.replica_id)

    def leave(self, trajectory: Trajectory, target: Place) -> None:
        """A trajectory ends for good: trained on or dropped."""
        self.move(trajectory, target)
        self.change_residence(trajectory, None)
        del self.trajectories[trajectory.trajectory_id]
        del trajectory.group.live[trajectory.trajectory_id]

    def close_group(self, group: Group) -> None:
        """Forget a group none of whose members is live or to come."""
        del self.groups[group.group_id]
        self.complete_groups.pop(group.group_id, None)

    def settle_group(self, group: Group) -> None:
        """After a member finished or was dropped: note completion, forget a group that came to nothing."""
        if not group.is_complete:
            return
        if group.num_finished == 0:
            if group.num_started:
                self.num_groups_discarded += 1
            self.close_group(group)
        else:
            self.complete_groups[group.group_id] = group

    def release_accumulated(self) -> None:
        """The accumulated gradients are gone, and their groups wait like other complete ones."""
        for group_id in self.trainer.accumulated:
            for trajectory in self.groups[group_id].live.values():
                self.move(trajectory, Place.FINISHED)
        self.trainer.accumulated = ()

    # -- checks -------------------------------------------------------------------------------------------

    def recount(self) -> None:
        """Check every total against a count from scratch (I1, I2, I5, I7, I11). Linear; for tests and `debug`."""
        live = dict.fromkeys(Place, 0)
        resident: dict[ReplicaId, int] = {}
        generating: dict[ReplicaId, int] = dict(Counter(self.abandoned.values()))
        moving = [action for action in self.pending.values() if isinstance(action, MigrateTrajectory)]
        migrating = {action.trajectory_id for action in moving}
        for trajectory in self.trajectories.values():
            live[trajectory.place] += 1
            is_moving = trajectory.trajectory_id in migrating
            _demand(trajectory.migrating == is_moving, 7, "a trajectory's migration is off")
            settled = trajectory.version_min == trajectory.version_min_settled
            _demand(
                settled or trajectory.place is Place.GENERATING, 5, "a trajectory's oldest version is off"
            )
            if trajectory.replica_id != NO_REPLICA and trajectory.place in _ACTIVE:
                resident[trajectory.replica_id] = resident.get(trajectory.replica_id, 0) + 1
            if trajectory.place is Place.GENERATING:
                generating[trajectory.replica_id] = generating.get(trajectory.replica_id, 0) + 1
        gone = self.counts[Place.TRAINED] + self.counts[Place.DROPPED] + self.counts[Place.SKIPPED]
        _demand(len(self.trajectories) + gone == self.num_arrived, 1, "arrived != live + trained + dropped")
        for place in LIVE_PLACES:
            _demand(live[place] == self.counts[place], 2, f"count of {place} is off")
        _demand(len(self.backlog) == live[Place.BACKLOG], 2, "backlog is off")
        in_tool = {each.trajectory_id for each in self.trajectories.values() if each.place is Place.IN_TOOL}
        _demand(self.slots.scoring <= in_tool, 2, "rewards in flight are off")
        _demand(all(each in self.backlog for each in self.prepared), 12, "prepared environments are off")
        for replica in self.replicas.values():
            _demand(replica.num_resident == resident.get(replica.replica_id, 0), 7, "residents are off")
            _demand(replica.num_turns == generating.get(replica.replica_id, 0), 7, "turns are off")
            incoming = [action for action in moving if action.target == replica.replica_id]
            _demand(replica.num_incoming == len(incoming), 7, "incoming migrations are off")
            peers = replica.peer_resident, replica.peer_turns
            _demand(peers == self.peer_loads.get(replica.replica_id, (0, 0)), 7, "peers' loads are off")
            is_ready = replica.status is ReplicaStatus.READY
            for indexes, load in (
                (self._resident, _resident_on(replica)),
                (self._turns, _turns_on(replica)),
            ):
                if indexes is not None:
                    index = indexes.get(replica.tp)
                    indexed = None if index is None else index.load_of(replica.replica_id)
                    _demand(indexed == (load if is_ready else None), 7, "a load index is off")
        for status, listed in self._by_status.items():
            found = tuple([each for each in self.replicas.values() if each.status is status])
            _demand(listed == found, 7, f"the list of {status} replicas is off")
        versions = [each.weight_version for each in self.replicas_in(ReplicaStatus.READY)]
        oldest = min([*versions, self.trainer.published_version])
        _demand(self.serving_version == oldest, 5, "the serving version is off")
        self.gpus.recount(self.replicas.values(), self._trainer_gpus())
        for group in self.groups.values():
            version = group.version_min
            group.update_version()
            _demand(group.version_min == version, 5, "a group's oldest version is off")
            _demand(
                (group.group_id in self.complete_groups) <= group.is_complete, 1, "incomplete group is listed"
            )

    def _trainer_gpus(self) -> Sequence[int]:
        """By node; of both layouts while it changes. A colocated trainer's GPUs are counted as the replicas'."""
        if self.trainer.colocated:
            return ()
        has = self.trainer.node_gpus
        for action in self.pending.values():
            if isinstance(action, ResizeTrainer):
                return [max(pair) for pair in zip(has, action.node_gpus, strict=True)]
        return has


def _demand(holds: bool, number: int, message: str) -> None:
    if not holds:
        raise InvariantViolation(number, message)


def _resident_on(replica: Replica) -> int:
    """Trajectories of all routers."""
    return replica.num_resident + replica.peer_resident


def _turns_on(replica: Replica) -> int:
    """Turns of all routers."""
    return replica.num_turns + replica.peer_turns
