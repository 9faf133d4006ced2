"""Helpers for training policies that time-share GPUs between trainer and rollout (`colocate: true`).

In each cycle, the replicas on the trainer's GPUs sleep, the trainer steps and publishes its weights, and the
replicas wake with the new weights. Turns interrupted by the sleep keep their tokens. They resume after the
wake-up, or on a dedicated replica, which has its own GPUs and never sleeps.
"""

from collections.abc import Iterable, Iterator, Sequence
from math import ceil

from libra.core.actions import AbortTurn, Action, EvictTrajectory, SleepReplica, WakeReplica
from libra.core.bookkeeping.ranks import dp_ranks_by_replica
from libra.core.ids import Place, ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.state import VACANT
from libra.core.views import ClusterView, ReplicaView

_REBALANCE_REASON = "the trainer's GPUs serve again"


def shared_in(view: ClusterView, status: ReplicaStatus) -> Sequence[ReplicaView]:
    """Return the rollout replicas that share GPUs with a colocated trainer and have the given status."""
    found, dedicated = view.replicas_in(status), view.trainer.dedicated_replicas
    return [each for each in found if each.replica_id not in dedicated] if dedicated else found


def shared_replicas(view: ClusterView) -> list[ReplicaView]:
    """Return the rollout replicas that share GPUs with the trainer, assuming that it is colocated."""
    dedicated = view.trainer.dedicated_replicas
    return [each for each in view.replicas.values() if each.replica_id not in dedicated]


def trainer_may_step(view: ClusterView) -> bool:
    """Return whether all rollout replicas have vacated the trainer's GPUs. Always true without colocation."""
    return not view.trainer.colocated or all(each.status in VACANT for each in shared_replicas(view))


def sleep_replicas(view: ClusterView) -> Iterator[Action]:
    """Put the replicas on the trainer's GPUs to sleep for a train step.

    A starting replica cannot sleep, so the others keep serving until it is ready.
    """
    if shared_in(view, ReplicaStatus.STARTING):
        return
    for replica in shared_in(view, ReplicaStatus.READY):
        yield SleepReplica(replica.replica_id, f"step {view.trainer.version + 1}")


def wake_replicas(view: ClusterView) -> Iterator[Action]:
    """Wake all sleeping rollout replicas. Call this only while the trainer is not using their GPUs."""
    for replica in view.replicas_in(ReplicaStatus.ASLEEP):
        yield WakeReplica(replica.replica_id, f"version {view.trainer.published_version}")


def dp_ranks_of(view: ClusterView) -> dict[ReplicaId, frozenset[int]]:
    """Map each colocated replica to the trainer's data-parallel ranks that it blocks while awake."""
    places = [(each.replica_id, each.tp, each.node_id) for each in shared_replicas(view)]
    return dp_ranks_by_replica(view.trainer.layout, places)


def free_dp_ranks(view: ClusterView) -> tuple[int, ...]:
    """Return the colocated trainer's data-parallel ranks whose GPUs are free to accumulate gradients."""
    free, blocked = set[int](), set[int]()
    for replica_id, ranks in dp_ranks_of(view).items():
        (free if view.replicas[replica_id].status in VACANT else blocked).update(ranks)
    return tuple(sorted(free - blocked))


class Spreading:
    """Rebalances trajectories that piled up on some replicas while others were down, by rerouting them."""

    def __init__(self, reason: str = _REBALANCE_REASON) -> None:
        self._reason = reason
        self._aborted: set[TrajectoryId] = set()

    def after_wake(self, view: ClusterView) -> Iterator[Action]:
        """Rebalance trajectories once all replicas that share the trainer's GPUs have woken.

        Trajectories pile up on the replicas with their own GPUs during a train step, so some are evicted for
        rerouting.
        """
        if any(each.status is not ReplicaStatus.READY for each in shared_replicas(view)):
            return
        yield from self.from_replicas(view.trainer.dedicated_replicas, view)

    def from_replicas(self, replica_ids: Iterable[ReplicaId], view: ClusterView) -> Iterator[Action]:
        """Evict the trajectories beyond each given replica's fair share, so that the router reassigns them.

        The replicas must be ready. Each keeps a share proportional to its GPUs, with an even mix of long and
        short contexts.
        """
        self._aborted.clear()
        ready = [each for each in view.replicas.values() if each.status is ReplicaStatus.READY]
        per_gpu = sum(each.num_resident for each in ready) / sum(each.tp for each in ready)
        for replica_id in replica_ids:
            here = [each for each in view.trajectories.values() if each.replica_id == replica_id]
            kept = per_gpu * view.replicas[replica_id].tp / max(1, len(here))
            for i, trajectory in enumerate(sorted(here, key=lambda each: -each.prompt_tokens)):
                if ceil((i + 1) * kept) > ceil(i * kept) or trajectory.migrating:
                    continue
                if trajectory.place is Place.GENERATING:
                    self._aborted.add(trajectory.trajectory_id)
                    yield AbortTurn(trajectory.trajectory_id, trajectory.submit_id, self._reason)
                else:
                    yield EvictTrajectory(trajectory.trajectory_id, self._reason)

    def after_turn(self, trajectory_id: TrajectoryId, view: ClusterView) -> Iterator[Action]:
        """Evict a trajectory from its replica, if its turn has just been aborted in order to move it."""
        if trajectory_id in self._aborted:
            self._aborted.remove(trajectory_id)
            if trajectory_id in view.trajectories:
                yield EvictTrajectory(trajectory_id, self._reason)
