"""State updates for replica lifecycles, trainer resizes and GPU ownership, for `reduce` and `apply`."""

from math import prod

from libra.core.actions import (
    Action,
    DrainReplica,
    ResizeTrainer,
    SleepReplica,
    StartReplica,
    StopReplica,
    WakeReplica,
)
from libra.core.bookkeeping.entities import Replica
from libra.core.bookkeeping.ranks import dp_ranks_by_replica
from libra.core.events import LAYOUT, MetricsSampled, ReplicaReady, TrainerResized
from libra.core.ids import ReplicaId, ReplicaStatus
from libra.core.invariants import InvariantViolation, require
from libra.core.state import GONE, VACANT, ClusterState
from libra.core.views import SampledMetrics


def known_replica(state: ClusterState, replica_id: ReplicaId, action: Action) -> Replica:
    """Return the replica that an action refers to, or raise `InvariantViolation` if it is unknown."""
    replica = state.replicas.get(replica_id)
    if replica is None:
        raise InvariantViolation(6, f"{action} names an unknown replica")
    return replica


def start_replica(state: ClusterState, action: StartReplica) -> None:
    """Mark a new or down replica as starting. A restarted replica must keep its TP size and node."""
    replica = state.replicas.get(action.replica_id)
    if replica is None:
        require(action.replica_id >= 0 and action.tp > 0, action)
        replica = state.add_replica(action.replica_id, action.tp, action.node_id)
    require((replica.tp, replica.node_id) == (action.tp, action.node_id), action)
    require(replica.status in GONE and replica.num_turns == 0, action)
    _require_idle_trainer(state, action)
    state.set_status(replica, ReplicaStatus.STARTING)
    replica.wanted = True


def start_failed(state: ClusterState, replica_id: ReplicaId) -> None:
    """Mark a replica as stopped after a failed start or wake, if its status is still `STARTING`.

    A replica that a shared GPU pool put to sleep meanwhile stays asleep.
    """
    replica = state.replicas[replica_id]
    if replica.status is ReplicaStatus.STARTING:
        state.set_status(replica, ReplicaStatus.STOPPED)


def drain_replica(state: ClusterState, action: DrainReplica) -> None:
    """Mark a ready replica as draining, so that it receives no more turns."""
    replica = known_replica(state, action.replica_id, action)
    require(replica.status is ReplicaStatus.READY, action)
    state.set_status(replica, ReplicaStatus.DRAINING)
    replica.wanted = False


def stop_replica(state: ClusterState, action: StopReplica) -> None:
    """Mark a replica as stopping or, if it is already down, as not to be restarted."""
    replica = known_replica(state, action.replica_id, action)
    if replica.status in GONE:
        require(replica.wanted, action)
    else:
        stoppable = (ReplicaStatus.READY, ReplicaStatus.DRAINING, ReplicaStatus.DRAINED)
        require(replica.status in stoppable, action)
        state.set_status(replica, ReplicaStatus.STOPPING)
    replica.wanted = False


def sleep_replica(state: ClusterState, action: SleepReplica) -> None:
    """Mark a colocated replica as going to sleep, so that it receives no more turns.

    Unlike a stopped replica, it is restarted if it dies meanwhile.
    """
    replica = known_replica(state, action.replica_id, action)
    shared = state.trainer.colocated and action.replica_id not in state.trainer.dedicated_replicas
    require(shared and replica.status is ReplicaStatus.READY, action)
    state.set_status(replica, ReplicaStatus.STOPPING)


def wake_replica(state: ClusterState, action: WakeReplica) -> None:
    """Mark a sleeping replica as starting, so that the colocated trainer cannot use its GPUs."""
    replica = known_replica(state, action.replica_id, action)
    require(state.trainer.colocated and replica.status is ReplicaStatus.ASLEEP, action)
    _require_idle_trainer(state, action)
    state.set_status(replica, ReplicaStatus.STARTING)


def _require_idle_trainer(state: ClusterState, action: StartReplica | WakeReplica) -> None:
    if state.trainer.blocks_replicas and action.replica_id not in state.trainer.dedicated_replicas:
        raise InvariantViolation(11, f"{action} comes before the colocated trainer has published its step")


def require_vacant_gpus(state: ClusterState, dp_ranks: tuple[int, ...] = ()) -> None:
    """Raise `InvariantViolation` if a replica is awake on GPUs that the colocated trainer needs.

    Args:
        dp_ranks: The data-parallel ranks that will compute, or empty for all.
    """
    trainer = state.trainer
    shared = [each for each in state.replicas.values() if each.replica_id not in trainer.dedicated_replicas]
    if dp_ranks:
        ranks = dp_ranks_by_replica(
            trainer.layout, [(each.replica_id, each.tp, each.node_id) for each in shared]
        )
        shared = [each for each in shared if not ranks[each.replica_id].isdisjoint(dp_ranks)]
    for replica in shared:
        if replica.status not in VACANT:
            raise InvariantViolation(
                11,
                f"a colocated train step starts while replica {replica.replica_id} is {replica.status}; "
                "put the replicas to sleep first (libra.policies.colocation)",
            )


def replica_ready(state: ClusterState, event: ReplicaReady) -> None:
    """Mark a new or returning replica as ready, and record its weight version and capacity."""
    replica = state.replicas.get(event.replica_id)
    if replica is None:
        replica = state.add_replica(event.replica_id, event.tp, event.node_id)
    elif (replica.tp, replica.node_id) != (event.tp, event.node_id):
        raise InvariantViolation(6, f"{event}: it had tp {replica.tp} on node {replica.node_id}")
    if event.weight_version > state.trainer.published_version:
        raise InvariantViolation(4, f"replica {event.replica_id} starts with unpublished weights")
    state.set_version(replica, event.weight_version)
    replica.kv_capacity_tokens = event.kv_capacity_tokens
    replica.kv_state_tokens = event.kv_state_tokens
    replica.kv_window_tokens = event.kv_window_tokens
    replica.kv_window_fraction = event.kv_window_fraction
    replica.max_num_seqs = event.max_num_seqs
    replica.max_model_len = event.max_model_len
    state.set_status(replica, ReplicaStatus.READY)


def replica_drained(state: ClusterState, replica_id: ReplicaId) -> None:
    """Mark a draining replica as drained, unless it has been stopped or lost meanwhile."""
    replica = state.replicas[replica_id]
    if replica.status is ReplicaStatus.DRAINING:
        state.set_status(replica, ReplicaStatus.DRAINED)


def replica_gone(state: ClusterState, replica_id: ReplicaId, status: ReplicaStatus) -> None:
    """Mark a replica as stopped, asleep or lost, and clear its polled metrics.

    The replica's prefix cache is lost. Its turns in flight are left for their own `TurnFailed` events to end.
    """
    replica = state.replicas[replica_id]
    state.set_status(replica, status)
    replica.sampled = None


def replicas_sampled(state: ClusterState, event: MetricsSampled) -> None:
    """Store the polled engine metrics on each replica, with the current time."""
    for i, replica_id in enumerate(event.replica_ids):
        replica = state.replicas.get(replica_id)
        if replica is not None:
            replica.sampled = SampledMetrics(
                state.now, event.num_running[i], event.num_waiting[i], event.kv_used_fraction[i]
            )


def goes_on(state: ClusterState, replica_id: ReplicaId, status: ReplicaStatus) -> None:
    """Put a replica back into service after a failed drain, stop or sleep.

    Args:
        status: The status that the failed action had set. If it has changed since, nothing happens.
    """
    replica = state.replicas[replica_id]
    if replica.status is status:
        state.set_status(replica, ReplicaStatus.READY)
        replica.wanted = True


def resize_trainer(state: ClusterState, action: ResizeTrainer) -> None:
    """Validate a trainer resize, and reserve the additional GPUs that the new layout needs."""
    trainer, ledger = state.trainer, state.gpus
    layout, node_gpus = action.train_layout, action.node_gpus
    require(state.training and not trainer.resizing and not trainer.colocated, action)
    require(len(layout) == len(LAYOUT) and min(layout) > 0 and len(node_gpus) == len(ledger.free) > 0, action)
    require(min(node_gpus) >= 0 and sum(node_gpus) == prod(layout[:4]), action)  # TP x PP x CP x DP
    _adjust_trainer_gpus(state, action, grows=1, shrinks=0)
    trainer.resizing = True


def trainer_resized(state: ClusterState, action: ResizeTrainer, event: TrainerResized) -> None:
    """Record a completed trainer resize, and release the GPUs that the trainer no longer needs."""
    if (event.train_layout, event.node_gpus) != (action.train_layout, action.node_gpus):
        raise InvariantViolation(6, f"{event} closes {action}")
    if not event.started_s <= event.finished_s <= state.now:
        raise InvariantViolation(8, f"times of {event} are out of order")
    trainer = state.trainer
    _adjust_trainer_gpus(state, action, grows=0, shrinks=-1)
    trainer.layout, trainer.node_gpus = action.train_layout, action.node_gpus
    trainer.resizing = False


def resize_failed(state: ClusterState, action: ResizeTrainer) -> None:
    """Release the GPUs reserved for a failed trainer resize, keeping the old layout."""
    _adjust_trainer_gpus(state, action, grows=-1, shrinks=0)
    state.trainer.resizing = False


def _adjust_trainer_gpus(state: ClusterState, action: ResizeTrainer, *, grows: int, shrinks: int) -> None:
    """Update the free GPU counts by the difference between the trainer's old and new GPUs on each node.

    Args:
        grows: On nodes where the trainer gains GPUs, whether to reserve (1), release (-1) or ignore (0) them.
        shrinks: The same choice for the GPUs that the trainer loses on other nodes.
    """
    for node_id, (old, new) in enumerate(zip(state.trainer.node_gpus, action.node_gpus, strict=True)):
        count = grows * (new - old) if new > old else shrinks * (old - new)
        if count:
            state.gpus.take(node_id, count, action)
