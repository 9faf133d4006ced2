"""The controller's mutable state, including the free GPUs on each node (invariant I11).

Only `libra.core.bookkeeping.reduce` (for events) and `libra.core.bookkeeping.apply` (for actions) modify
it. Policies read it as a `ClusterView`. Trained and dropped trajectories leave only a count, so memory is
proportional to the work in flight.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from libra.core.actions import Action, MigrateTrajectory, RequeueGroup, ResizeTrainer
from libra.core.bookkeeping.entities import Group, Replica, Source, Trainer, Trajectory
from libra.core.bookkeeping.indexes import GroupTally, LoadIndex, index_of, least_of, progress_of
from libra.core.bookkeeping.ranks import node_shares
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
from libra.core.views import GroupProgress, SlotUsage

GONE = (ReplicaStatus.STOPPED, ReplicaStatus.LOST)
"""The statuses in which a replica owns no GPUs."""
VACANT = (*GONE, ReplicaStatus.ASLEEP)
"""The replica statuses in which a colocated trainer may use the replica's GPUs."""


class GpuLedger:
    """A counter of the free GPUs on each node, which detects oversubscription.

    If the backend does not report its cluster, `free` is empty and nothing is counted.
    """

    __slots__ = ("free", "per_node")

    def __init__(self, num_nodes: int, gpus_per_node: int) -> None:
        self.per_node = gpus_per_node
        self.free = [gpus_per_node] * num_nodes

    def take(self, node_id: int, count: int, by: object) -> None:
        """Reserve `count` GPUs on a node for the owner `by`, or release them if `count` is negative."""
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
        """Verify the free GPU counts by recomputing them from the replicas and the trainer.

        Args:
            trainer_gpus: The trainer's GPU count on each node, covering both layouts during a resize.
        """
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
    """The controller's complete state of a run. Scheduling policies see the subset in `ClusterView`."""

    def __init__(
        self,
        *,
        training: bool,
        max_head_offpolicyness: int,
        max_environments: int = 0,
        tool_limit: int | None = None,
        reward_limit: int | None = None,
        rewards_are_calls: bool = False,
    ) -> None:
        self.training = training
        self.max_head_offpolicyness = max_head_offpolicyness
        self.max_environments = max_environments
        self._tool_limit = tool_limit
        self._reward_limit = reward_limit
        self._rewards_are_calls = rewards_are_calls
        self.now = 0.0
        self.supply = Supply.PULL
        self.first_version = WeightVersion(0)
        self.source_exhausted = False
        self.fetching = False
        self.is_fetch_pending = False
        self.num_requeuing = 0
        self.abandoned: dict[ActionId, ReplicaId] = {}  # In-flight turns of dropped trajectories.
        self.trajectories: dict[TrajectoryId, Trajectory] = {}
        self.backlog: dict[TrajectoryId, Trajectory] = {}
        self.prepared: set[TrajectoryId] = set()  # Backlog trajectories with a prewarmed environment.
        self.scoring: set[TrajectoryId] = set()  # Past their last turn, while the reward is computed.
        self.groups: dict[GroupId, Group] = {}
        self.complete_groups: dict[GroupId, Group] = {}
        self.group_tally = GroupTally()
        self.sources: dict[str, Source] = {}
        self.replicas: dict[ReplicaId, Replica] = {}
        # Other routers' (resident trajectories, turns), including on replicas that are not known yet.
        self.peer_loads: dict[ReplicaId, tuple[int, int]] = {}
        self.trainer = Trainer()
        self.gpus = GpuLedger(0, 0)
        self.pending: dict[ActionId, Action] = {}
        self.closed: Action | None = None
        self.num_arrived = 0
        self.num_groups_started = 0
        self.num_groups_discarded = 0
        self.counts: dict[Place, int] = dict.fromkeys(Place, 0)
        self.num_timers = 0
        self.num_started_work = 0  # Work pending in the backend, excluding timers.
        self.end_reason: EndReason | None = None
        self.failure = ""
        self._resident: dict[int, LoadIndex[ReplicaId]] = {}
        self._turns: dict[int, LoadIndex[ReplicaId]] | None = None
        # Both caches are valid until a replica's status or weights change.
        self._by_status: dict[ReplicaStatus, tuple[Replica, ...]] = {}
        self._oldest_ready: WeightVersion | None = None

    # Queries for policies

    @property
    def num_active(self) -> int:
        """The number of trajectories that have started but not finished."""
        counts = self.counts
        return counts[Place.STARTING] + counts[Place.READY] + counts[Place.GENERATING] + counts[Place.IN_TOOL]

    @property
    def num_prepared(self) -> int:
        """The number of backlog trajectories whose environment is prewarming or ready."""
        return len(self.prepared)

    @property
    def tool_slots(self) -> SlotUsage:
        """The concurrency limit for tool calls, and how many are running and queued."""
        num_apart = 0 if self._rewards_are_calls else len(self.scoring)
        return _usage(self._tool_limit, self.counts[Place.IN_TOOL] - num_apart)

    @property
    def reward_slots(self) -> SlotUsage:
        """The concurrency limit for reward computations, and how many are running and queued."""
        return self.tool_slots if self._rewards_are_calls else _usage(self._reward_limit, len(self.scoring))

    @property
    def num_pending(self) -> int:
        """The number of actions that have not completed yet."""
        return len(self.pending)

    @property
    def serving_version(self) -> WeightVersion:
        """The oldest weight version among ready replicas, or the published version if none is ready."""
        if self._oldest_ready is None:
            ready = self.replicas_in(ReplicaStatus.READY)
            if not ready:
                return self.trainer.published_version
            self._oldest_ready = min([each.weight_version for each in ready])
        return min(self._oldest_ready, self.trainer.published_version)

    @property
    def group_counts(self) -> dict[GroupProgress, int]:
        """The number of prompt groups in each state of progress (oldest weight version, samples finished, etc.)."""
        return self.group_tally.counts(self.complete_groups)

    @property
    def gpus_per_node(self) -> int:
        """The number of GPUs per node, or 0 if the backend does not report it."""
        return self.gpus.per_node

    @property
    def free_gpus(self) -> Sequence[int]:
        """The number of unallocated GPUs on each node, or empty if the cluster size is unknown."""
        return self.gpus.free

    def count(self, place: Place) -> int:
        """Return the number of trajectories in a lifecycle state, over the whole run for terminal states."""
        return self.counts[place]

    def replicas_in(self, status: ReplicaStatus) -> Sequence[Replica]:
        """Return the replicas that have this status, in the order of `replicas`."""
        found = self._by_status.get(status)
        if found is None:
            found = tuple([each for each in self.replicas.values() if each.status is status])
            self._by_status[status] = found
        return found

    def tp_degrees(self) -> tuple[int, ...]:
        """Return the distinct TP sizes of the ready replicas, in ascending order."""
        return tuple(tp for tp, index in sorted(self._resident.items()) if len(index))

    def least_resident(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Return the ready replica with the fewest assigned trajectories and that count, or None."""
        return least_of(self._resident, tp)

    def least_turns(self, tp: int | None = None) -> tuple[ReplicaId, int] | None:
        """Return the ready replica with the fewest turns in flight and that count, or None.

        The index is built on the first call and maintained afterwards.
        """
        if self._turns is None:
            self._turns = {}
            for replica in self.replicas.values():
                if replica.status is ReplicaStatus.READY:
                    index_of(self._turns, replica.tp).set(replica.replica_id, _total_turns(replica))
        return least_of(self._turns, tp)

    # Updates, used by `reduce` and `apply`

    def begin(self, event: RunStarted) -> None:
        """Initialize the weight versions, the cluster size and the trainer's GPUs from `RunStarted`."""
        trainer, version = self.trainer, event.version
        self.supply = event.supply
        self.first_version = trainer.version = trainer.published_version = version
        trainer.layout, trainer.node_gpus = event.train_layout, event.node_gpus
        self.gpus = GpuLedger(event.num_nodes, event.gpus_per_node)
        trainer.colocated, trainer.dedicated_replicas = event.colocated, event.dedicated_replicas
        for node_id, count in enumerate(self._trainer_gpus()):
            self.gpus.take(node_id, count, "the trainer")

    def end_fetch(self, action: Action) -> None:
        """Record that a request for prompts (`FetchPrompts` or `RequeueGroup`) has completed or failed."""
        if isinstance(action, RequeueGroup):
            self.num_requeuing -= 1
        else:
            self.is_fetch_pending = False
        self.fetching = self.is_fetch_pending or self.num_requeuing > 0

    def move(self, trajectory: Trajectory, target: Place) -> None:
        """Move a trajectory to another lifecycle state, checking that the transition is allowed (I2)."""
        place = trajectory.place
        if target not in MOVES[place]:
            raise InvariantViolation(2, f"trajectory {trajectory.trajectory_id}: {place} -> {target}")
        counts = self.counts
        counts[place] -= 1
        counts[target] += 1
        trajectory.place = target

    def add_active(self, group: Group, change: int) -> None:
        """Add `change` to the active trajectory count of the group's data source, and enforce its limit (I13)."""
        source = self.sources.get(group.data_source)
        if source is None:
            return
        source.num_active += change
        if source.max_in_flight is not None and source.num_active > source.max_in_flight:
            raise InvariantViolation(
                13, f"source {group.data_source} has over {source.max_in_flight} in flight"
            )

    def change_residence(self, trajectory: Trajectory, replica: Replica | None) -> None:
        """Assign a trajectory to the replica that caches its prefix, or unassign it if `replica` is None."""
        old = self.replicas.get(trajectory.replica_id)
        if old is replica:
            return
        if old is not None:
            old.num_resident -= 1
            if old.status is ReplicaStatus.READY:
                self._resident[old.tp].set(old.replica_id, _total_resident(old))
        if replica is None:
            trajectory.replica_id = NO_REPLICA
        else:
            trajectory.replica_id = replica.replica_id
            replica.num_resident += 1
            if replica.status is ReplicaStatus.READY:
                self._resident[replica.tp].set(replica.replica_id, _total_resident(replica))

    def add_turns(self, replica: Replica, change: int) -> None:
        """Add `change` to a replica's count of turns in flight."""
        replica.num_turns += change
        if self._turns is not None and replica.status is ReplicaStatus.READY:
            self._turns[replica.tp].set(replica.replica_id, _total_turns(replica))

    def add_replica(self, replica_id: ReplicaId, tp: int, node_id: NodeId) -> Replica:
        """Register a new replica as `STOPPED`, so that it owns no GPUs until its status changes.

        Any load that other executor processes have already reported for the replica is applied.
        """
        replica = self.replicas[replica_id] = Replica(replica_id, tp, node_id, ReplicaStatus.STOPPED)
        replica.peer_resident, replica.peer_turns = self.peer_loads.get(replica_id, (0, 0))
        self._by_status.clear()
        return replica

    def set_peer_loads(
        self, replica_ids: Sequence[ReplicaId], resident: Sequence[int], turns: Sequence[int]
    ) -> None:
        """Record the trajectories and turns that other executor processes have on each shared replica.

        Unlisted replicas are reset to 0. This takes time linear in the number of replicas.
        """
        loads = list(zip(resident, turns, strict=True))
        reported = self.peer_loads = dict(zip(replica_ids, loads, strict=True))
        if loads and min(map(min, loads)) < 0:
            raise InvariantViolation(7, f"other routers have {loads} on replicas {list(replica_ids)}")
        for replica in self.replicas.values():
            loads_here = reported.get(replica.replica_id, (0, 0))
            if loads_here != (replica.peer_resident, replica.peer_turns):
                replica.peer_resident, replica.peer_turns = loads_here
                self.set_status(replica, replica.status)

    def set_version(self, replica: Replica, version: WeightVersion) -> None:
        """Set a replica's weight version."""
        replica.weight_version = version
        self._oldest_ready = None

    def set_status(self, replica: Replica, status: ReplicaStatus) -> None:
        """Set a replica's status, and update the GPU accounting and the load indexes to match."""
        gone = status in GONE
        if gone != (replica.status in GONE):
            for node_id, count in node_shares(replica.node_id, replica.tp, self.gpus.per_node):
                self.gpus.take(node_id, -count if gone else count, f"replica {replica.replica_id}")
        replica.status = status
        self._by_status.clear()
        self._oldest_ready = None
        if status is ReplicaStatus.READY:
            index_of(self._resident, replica.tp).set(replica.replica_id, _total_resident(replica))
            if self._turns is not None:
                index_of(self._turns, replica.tp).set(replica.replica_id, _total_turns(replica))
            return
        for indexes in (self._resident, self._turns or {}):
            if replica.tp in indexes:
                indexes[replica.tp].discard(replica.replica_id)

    def leave(self, trajectory: Trajectory, target: Place) -> None:
        """Move a trajectory to a terminal state (trained, dropped or skipped) and stop tracking it."""
        if trajectory.place in _ACTIVE:
            self.add_active(trajectory.group, -1)
        self.move(trajectory, target)
        self.change_residence(trajectory, None)
        del self.trajectories[trajectory.trajectory_id]
        del trajectory.group.live[trajectory.trajectory_id]

    def close_group(self, group: Group) -> None:
        """Stop tracking a group that has no remaining or expected trajectories."""
        del self.groups[group.group_id]
        self.complete_groups.pop(group.group_id, None)
        self.group_tally.remove(group.group_id)
        source = self.sources.get(group.data_source)
        if source is not None:
            source.num_groups -= 1
            if group.num_finished:
                source.num_groups_trained += 1
            else:
                source.num_groups_discarded += 1

    def settle_group(self, group: Group) -> None:
        """Check a prompt group for completion, after one of its trajectories finished or was dropped.

        A complete group is added to `complete_groups`, or forgotten if all its trajectories were dropped.
        """
        self.group_tally.touch(group)
        if not group.is_complete:
            return
        if group.num_finished == 0:
            if group.num_started:
                self.num_groups_discarded += 1
            self.close_group(group)
        else:
            self.complete_groups[group.group_id] = group

    def release_accumulated(self) -> None:
        """Discard the record of accumulated gradients, making their groups available for training again."""
        for group_id in self.trainer.accumulated:
            for trajectory in self.groups[group_id].live.values():
                self.move(trajectory, Place.FINISHED)
        self.trainer.accumulated = ()

    # Consistency checks

    def recount(self) -> None:
        """Verify the incrementally updated trajectory, replica and GPU counts by recomputing them.

        This checks invariants I1, I2, I5, I7, I11, I12 and I13 in linear time, and is meant for tests and `debug`
        mode.
        """
        live = dict.fromkeys(Place, 0)
        resident: dict[ReplicaId, int] = {}
        generating: dict[ReplicaId, int] = dict(Counter(self.abandoned.values()))
        moving = [action for action in self.pending.values() if isinstance(action, MigrateTrajectory)]
        migrating = {action.trajectory_id for action in moving}
        for trajectory in self.trajectories.values():
            live[trajectory.place] += 1
            is_moving = trajectory.trajectory_id in migrating
            _check_invariant(trajectory.migrating == is_moving, 7, "a trajectory's migration is off")
            settled = trajectory.version_min == trajectory.version_min_settled
            _check_invariant(
                settled or trajectory.place is Place.GENERATING, 5, "a trajectory's oldest version is off"
            )
            if trajectory.replica_id != NO_REPLICA and trajectory.place in _ACTIVE:
                resident[trajectory.replica_id] = resident.get(trajectory.replica_id, 0) + 1
            if trajectory.place is Place.GENERATING:
                generating[trajectory.replica_id] = generating.get(trajectory.replica_id, 0) + 1
        gone = self.counts[Place.TRAINED] + self.counts[Place.DROPPED] + self.counts[Place.SKIPPED]
        _check_invariant(
            len(self.trajectories) + gone == self.num_arrived, 1, "arrived != live + trained + dropped"
        )
        for place in LIVE_PLACES:
            _check_invariant(live[place] == self.counts[place], 2, f"count of {place} is off")
        active = Counter(
            [each.group.data_source for each in self.trajectories.values() if each.place in _ACTIVE]
        )
        for name, source in self.sources.items():
            _check_invariant(source.num_active == active[name], 13, "a source's trajectories are off")
        _check_invariant(len(self.backlog) == live[Place.BACKLOG], 2, "backlog is off")
        in_tool = {each.trajectory_id for each in self.trajectories.values() if each.place is Place.IN_TOOL}
        _check_invariant(self.scoring <= in_tool, 2, "rewards in flight are off")
        _check_invariant(
            all(each in self.backlog for each in self.prepared), 12, "prepared environments are off"
        )
        for replica in self.replicas.values():
            _check_invariant(
                replica.num_resident == resident.get(replica.replica_id, 0), 7, "residents are off"
            )
            _check_invariant(replica.num_turns == generating.get(replica.replica_id, 0), 7, "turns are off")
            incoming = [action for action in moving if action.target == replica.replica_id]
            _check_invariant(replica.num_incoming == len(incoming), 7, "incoming migrations are off")
            peers = replica.peer_resident, replica.peer_turns
            _check_invariant(
                peers == self.peer_loads.get(replica.replica_id, (0, 0)), 7, "peers' loads are off"
            )
            is_ready = replica.status is ReplicaStatus.READY
            for indexes, load in (
                (self._resident, _total_resident(replica)),
                (self._turns, _total_turns(replica)),
            ):
                if indexes is not None:
                    index = indexes.get(replica.tp)
                    indexed = None if index is None else index.load_of(replica.replica_id)
                    _check_invariant(indexed == (load if is_ready else None), 7, "a load index is off")
        for status, listed in self._by_status.items():
            found = tuple([each for each in self.replicas.values() if each.status is status])
            _check_invariant(listed == found, 7, f"the list of {status} replicas is off")
        versions = [each.weight_version for each in self.replicas_in(ReplicaStatus.READY)]
        oldest = min([*versions, self.trainer.published_version])
        _check_invariant(self.serving_version == oldest, 5, "the serving version is off")
        self.gpus.recount(self.replicas.values(), self._trainer_gpus())
        for group in self.groups.values():
            version = group.version_min
            group.update_version()
            _check_invariant(group.version_min == version, 5, "a group's oldest version is off")
            _check_invariant(
                (group.group_id in self.complete_groups) <= group.is_complete, 1, "incomplete group is listed"
            )
        scanned = Counter([progress_of(group, self.complete_groups) for group in self.groups.values()])
        _check_invariant(self.group_counts == dict(scanned), 1, "the counts of the groups are off")

    def _trainer_gpus(self) -> Sequence[int]:
        """Return the trainer's GPU count on each node. During a resize, use the larger of old and new.

        The result is empty for a colocated trainer, whose GPUs are counted under the replicas.
        """
        if self.trainer.colocated:
            return ()
        has = self.trainer.node_gpus
        for action in self.pending.values():
            if isinstance(action, ResizeTrainer):
                return [max(pair) for pair in zip(has, action.node_gpus, strict=True)]
        return has


def _check_invariant(holds: bool, number: int, message: str) -> None:
    if not holds:
        raise InvariantViolation(number, message)


def _usage(limit: int | None, num_in_flight: int) -> SlotUsage:
    num_busy = num_in_flight if limit is None else min(limit, num_in_flight)
    return SlotUsage(limit, num_busy, num_in_flight - num_busy)


def _total_resident(replica: Replica) -> int:
    return replica.num_resident + replica.peer_resident


def _total_turns(replica: Replica) -> int:
    return replica.num_turns + replica.peer_turns
