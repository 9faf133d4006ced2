"""Laminar (arXiv 2510.12633), which syncs weights per replica and consolidates stragglers.

Each replica loads new weights when its own batch is done, and the stragglers of several batches are repacked
onto fewer replicas. Use the `Laminar` router with the `LaminarTraining` training policy. Repacking is the
paper's Algorithm 1, implemented from two independent descriptions of it.

Differences from the paper:

- `max_head_offpolicyness` and `max_concurrent_rollouts` still apply, so there may be too few prompts for full
  batches. Idle replicas then split the available prompts. Repacking pauses while no prompt is waiting.
- Repacking runs at each metrics poll, but not additionally after a step.
- The weight sync modes `host` and `disk` replace the paper's relay workers. In mode `direct`, a replica must
  wait for the running train step before it loads weights.
- Trajectories whose replica is lost or asleep join a new batch, which may use newer weights.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from math import ceil
from typing import Any

from libra import api

_FULL_KV_FRACTION = 0.99
"""The KV cache utilization at which a replica counts as full."""
_ACTIVE = (api.Place.STARTING, api.Place.READY, api.Place.GENERATING, api.Place.IN_TOOL)


class LaminarTraining(api.TrainLoop):
    def load_weights(self, view: api.ClusterView) -> tuple[()]:
        return ()  # The router loads weights, since it knows when a replica is between batches.


@dataclass(frozen=True)
class LaminarConfig:
    replica_batch: int = 0
    """The number of trajectories in each replica's batch. 0 divides `max_concurrent_rollouts` among the replicas."""
    repack_below: int = 256
    """The maximum number of trajectories on a replica after stragglers are consolidated, which should be the
    batch size at which decoding becomes compute-bound. 0 disables repacking.
    """
    max_concurrent_rollouts: int = 64

    def __post_init__(self) -> None:
        for name in ("replica_batch", "repack_below"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} must be at least 0, got {getattr(self, name)}")


class Laminar:
    def __init__(self, config: LaminarConfig, rng: Any) -> None:
        self.config = config
        self.homes: dict[api.TrajectoryId, api.ReplicaId] = {}  # The replica of each batched trajectory.
        self.batches: dict[api.ReplicaId, set[api.TrajectoryId]] = {}  # Unfinished batches only.
        self.kv_used: dict[api.ReplicaId, float] = {}  # KV cache utilization at the last poll.
        self.ready: Sequence[api.ReplicaView] = ()  # The ready replicas at the last event.

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Iterator[api.Action]:
        ready = view.replicas_in(api.ReplicaStatus.READY)
        if ready is not self.ready:
            self.ready = ready
            for gone in self.batches.keys() - {r.replica_id for r in ready}:
                self.release(*self.batches[gone])
        if isinstance(event, api.TrajectoryFinished):
            self.release(event.trajectory_id)
        elif isinstance(event, api.TrajectoriesDropped):
            self.release(*event.trajectory_ids)
        elif isinstance(event, api.TrajectoryStarted | api.ToolReturned | api.TurnFailed):
            yield from self.submit(event.trajectory_id, view)
        elif isinstance(event, api.MetricsSampled):
            yield from self.repack(dict(zip(event.replica_ids, event.kv_used_fraction, strict=True)), view)
        if view.num_active <= len(self.homes) and view.serving_version == view.trainer.published_version:
            return  # No trajectory is waiting, and no replica has outdated weights.
        # Wait until all replicas have woken, or the first would take the others' batches too.
        if not (view.trainer.colocated and view.replicas_in(api.ReplicaStatus.STARTING)):
            yield from self.fill(event, view)

    def fill(self, event: api.Event, view: api.ClusterView) -> Iterator[api.Action]:
        """Load the newest weights into each idle replica, and then assign it a new batch."""
        ready = view.replicas_in(api.ReplicaStatus.READY)
        idle = [r for r in ready if r.replica_id not in self.batches]
        for i, r in enumerate(idle):
            if r.loading or r.num_turns:
                continue
            if r.weight_version < view.trainer.published_version:
                if not isinstance(event, api.ActionFailed):  # A failed load is retried at the next event.
                    yield api.LoadWeights(r.replica_id, view.trainer.published_version, "its batch is done")
            elif (num_waiting := view.num_active - len(self.homes)) > 0:
                size = self.config.replica_batch or ceil(self.config.max_concurrent_rollouts / len(ready))
                waiting = (
                    k for k, t in view.trajectories.items() if t.place in _ACTIVE and k not in self.homes
                )
                for key in list(islice(waiting, min(size, ceil(num_waiting / (len(idle) - i))))):
                    yield from self.assign(key, r.replica_id, view)

    def release(self, *trajectory_ids: api.TrajectoryId) -> None:
        for key in self.homes.keys() & trajectory_ids:
            home = self.homes.pop(key)
            self.batches[home].remove(key)
            if not self.batches[home]:
                del self.batches[home]

    def assign(
        self, key: api.TrajectoryId, replica_id: api.ReplicaId, view: api.ClusterView
    ) -> Iterator[api.Action]:
        self.release(key)
        self.homes[key] = replica_id
        self.batches.setdefault(replica_id, set()).add(key)
        t = view.trajectories.get(key)
        if t is not None and t.place is api.Place.GENERATING:
            yield api.AbortTurn(key, t.submit_id, "repacked")
        yield from self.submit(key, view)

    def submit(self, key: api.TrajectoryId, view: api.ClusterView) -> Iterator[api.Action]:
        t = view.trajectories.get(key)
        if t is not None and t.place is api.Place.READY and key in self.homes:
            yield api.SubmitTurn(key, t.turn, self.homes[key], t.prompt_tokens, 0, "its batch")

    def repack(self, kv_used: dict[api.ReplicaId, float], view: api.ClusterView) -> Iterator[api.Action]:
        """Consolidate stragglers onto fewer replicas, to free the other replicas for waiting trajectories.

        Only replicas whose KV cache usage fell since the last poll take part. Starting with the emptiest,
        each gives its trajectories to the fullest replica that has the same weight version and enough
        capacity.
        """
        before, self.kv_used = self.kv_used, kv_used
        if view.num_active == len(self.homes):
            return
        replicas, limit = view.replicas, self.config.repack_below
        tokens = {
            key: used * replicas[key].kv_capacity_tokens
            for key, used in kv_used.items()
            if used < min(_FULL_KV_FRACTION, before.get(key, 0))
            and 0 < len(self.batches.get(key, ())) < limit
        }
        for source in sorted(tokens, key=lambda key: tokens[key]):
            fits = [
                key
                for key in tokens
                if key != source
                and replicas[key].weight_version == replicas[source].weight_version
                and tokens[key] + tokens[source] <= _FULL_KV_FRACTION * replicas[key].kv_capacity_tokens
                and len(self.batches[key]) + len(self.batches[source]) <= limit
            ]
            if fits:
                target = max(fits, key=lambda key: tokens[key])
                tokens[target] += tokens.pop(source)
                for key in sorted(self.batches[source]):
                    yield from self.assign(key, target, view)
