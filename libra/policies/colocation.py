"""Helpers for scheduling a trainer and rollout replicas that time-share GPUs (`colocate: true`).

In each cycle, the replicas on the trainer's GPUs sleep, the trainer steps and publishes its weights, and the
replicas wake with the new weights. Turns interrupted by the sleep keep their tokens. They resume after the
wake-up, or on a dedicated replica, which has its own GPUs and never sleeps.

With `stream_training`, a train step is split into gradient accumulation passes ("parts"). Each pass has a fixed
overhead, which favors long passes. But data-parallel ranks that become free during a pass cannot join it, which
favors short ones. The least time is lost if a pass's duration is proportional to sqrt(busy ranks / other ranks).
"""

from collections.abc import Iterable, Iterator, Sequence
from math import ceil, sqrt
from typing import Final

from libra.core import events as ev
from libra.core.actions import AbortTurn, Action, EvictTrajectory, SleepReplica, WakeReplica
from libra.core.asynchrony import groups_ahead
from libra.core.bookkeeping.ranks import dp_ranks_by_replica
from libra.core.ids import NextStep, Place, ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.state import VACANT
from libra.core.views import ClusterView, GroupView, ReplicaView

_REBALANCE_REASON = "the trainer's GPUs serve again"

_PART_TIME_FRACTION: Final = 0.3
"""The duration of a gradient accumulation pass on half of the ranks, as a fraction of a whole train step. It
suits an overhead per pass of about 4 % of a step.
"""
_MIN_TOKEN_FRACTION: Final = 0.03
"""The smallest fraction of a batch's tokens that is worth the overhead of a gradient accumulation pass."""
_SLACK: Final = 1.3
"""The factor by which a gradient accumulation pass may grow in order to include all waiting groups."""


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


class Tail:
    """Decides how many tokens a colocated trainer processes per gradient accumulation pass while rollout finishes.

    It also detects when only rewards are outstanding, so that the trainer can take all shared GPUs.
    """

    def __init__(self, groups_per_step: int, max_staleness: float) -> None:
        self._groups_per_step = groups_per_step
        self._most_groups = groups_per_step + groups_ahead(max_staleness, groups_per_step)
        self._scoring: set[TrajectoryId] = set()
        self._too_few_at = -1  # `view.num_groups_started` when too few groups had last started.

    def note(self, event: ev.Event) -> None:
        """Update the set of trajectories that have finished generating and await their reward."""
        if isinstance(event, ev.TurnFinished):
            if event.next_step is NextStep.END:
                self._scoring.add(event.trajectory_id)
        elif isinstance(event, ev.TrajectoryFinished):
            self._scoring.discard(event.trajectory_id)
        elif isinstance(event, ev.TrajectoriesDropped):
            self._scoring.difference_update(event.trajectory_ids)

    def awaits_only_rewards(self, view: ClusterView) -> bool:
        """Return whether rollout has generated all that the staleness bound allows, so no replica is needed."""
        if view.num_active > len(self._scoring):
            return False
        # A `TrainLoop` subclass may not forward every event, so confirm against the view.
        live = view.trajectories
        num_scoring = sum(each in live and live[each].place is Place.IN_TOOL for each in self._scoring)
        if num_scoring < view.num_active:
            return False
        # Skip the count if no group has started since it last found too few.
        if view.num_groups_started == self._too_few_at:
            return False
        begun = [group for group in view.groups.values() if group.num_started]
        if len(begun) < self._most_groups:
            self._too_few_at = view.num_groups_started
            return False
        return all(each.num_started == each.size for each in begun)

    def repays_overhead(self, waiting: Sequence[GroupView], view: ClusterView) -> bool:
        """Return whether the `waiting` groups have enough tokens to be worth a gradient accumulation pass."""
        return bool(waiting) and _tokens(waiting) >= _MIN_TOKEN_FRACTION * self._batch_tokens(view)

    def part_tokens(self, waiting: Sequence[GroupView], num_ranks: int, view: ClusterView) -> float:
        """Return the number of tokens for the next gradient accumulation pass on `num_ranks` DP ranks.

        Args:
            waiting: The complete groups whose gradients have not been accumulated.
        """
        all_ranks = view.trainer.layout[3]
        step_share = _PART_TIME_FRACTION * sqrt(num_ranks / max(1, all_ranks - num_ranks))
        tokens = step_share * num_ranks / all_ranks * self._batch_tokens(view)
        return _tokens(waiting) if _tokens(waiting) < _SLACK * tokens else tokens

    def _batch_tokens(self, view: ClusterView) -> float:
        """Estimate the number of tokens in a batch from the complete groups."""
        complete = list(view.complete_groups.values())
        return self._groups_per_step * _tokens(complete) / len(complete)


def _tokens(groups: Sequence[GroupView]) -> int:
    return sum(group.num_tokens for group in groups)
