"""Simulates KV cache transfers between replicas.

A transfer copies the leading full blocks of a trajectory's context that the source has cached and the target
lacks at the time of the request (rule E7 of `sim.engine.base`). The source keeps its blocks. Each
replica sends one transfer at a time and receives one at a time. On arrival, the target stores as many blocks
as fit.

A transfer fails if the replicas' weight versions differ, if the target loads new weights meanwhile, or if
either replica goes down. Later transfers still wait until a failed one would have ended.
"""

from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from libra.core.actions import MigrateTrajectory
from libra.core.events import ActionFailed, TrajectoryMigrated
from libra.core.ids import ActionId, FailureKind, ReplicaId
from libra.core.ports import Emit
from sim.backend.plan import ReplicaPlan
from sim.backend.replica import Replica
from sim.engine.base import Path
from sim.engine.clock import Clock, to_seconds

KvCopyCost: TypeAlias = Callable[[int, ReplicaPlan, ReplicaPlan], tuple[int, int]]
"""A cost model that maps a KV transfer's (tokens, source, target) to its (bytes, duration in ticks)."""

NO_TRANSFER: Final = "KV is not transferred here; set heterogeneous_rollout.engine.kv_transfer"


class Migrations:
    """Schedules and tracks simulated KV cache transfers between replicas.

    Args:
        copy_cost: The transfer cost model, or None if transfers are disabled.
        pending: The in-flight actions of each replica, which fail if it goes down.
    """

    def __init__(
        self, clock: Clock, emit: Emit, copy_cost: KvCopyCost | None, pending: dict[ReplicaId, set[ActionId]]
    ) -> None:
        self._clock = clock
        self._emit = emit
        self._copy_cost = copy_cost
        self._pending = pending
        self._moving: dict[ActionId, MigrateTrajectory] = {}
        self._out_free_t: dict[ReplicaId, int] = {}
        self._in_free_t: dict[ReplicaId, int] = {}

    @property
    def possible(self) -> bool:
        """Whether KV transfer is enabled."""
        return self._copy_cost is not None

    def refuse(self, action_id: ActionId, message: str) -> None:
        """Reject a migration by emitting `ActionFailed`."""
        self._emit(ActionFailed(action_id, FailureKind.REFUSED, message))

    def start(
        self, action_id: ActionId, action: MigrateTrajectory, path: Path, source: Replica, target: Replica
    ) -> None:
        """Start copying the cached KV blocks of context `path` from `source` to `target`. Both must be up."""
        sender, receiver = source.engine, target.engine
        assert self._copy_cost is not None
        assert sender is not None
        assert receiver is not None
        version = sender.weight_version
        if receiver.weight_version != version:
            self.refuse(action_id, f"weights {version} and {receiver.weight_version} differ")
            return
        end, first = sender.cached_blocks(path), receiver.cached_blocks(path)
        num_tokens = max(0, end - first) * source.plan.spec.block_size
        num_bytes, copy_t = self._copy_cost(num_tokens, source.plan, target.plan)
        out, into = self._out_free_t, self._in_free_t
        start_t = self._clock.now
        if num_tokens:
            start_t = max(start_t, out.get(action.source, 0), into.get(action.target, 0))
            out[action.source] = into[action.target] = start_t + copy_t
        self._moving[action_id] = action
        self._pending[action.source].add(action_id)
        self._pending[action.target].add(action_id)

        def arrived() -> None:
            if action_id not in self._moving:
                return
            self._forget(action_id)
            if receiver.weight_version != version:
                self.refuse(action_id, f"the target has loaded weights {receiver.weight_version} meanwhile")
                return
            if num_tokens:
                receiver.install(path, first, end)
            started_s, finished_s = to_seconds(start_t), to_seconds(self._clock.now)
            self._emit(
                TrajectoryMigrated(
                    action_id,
                    action.trajectory_id,
                    action.source,
                    action.target,
                    num_tokens,
                    num_bytes,
                    started_s,
                    finished_s,
                )
            )

        self._clock.call_later(start_t + copy_t - self._clock.now, arrived)

    def cut(self, action_ids: Iterable[ActionId]) -> None:
        """Cancel the KV transfers among `action_ids`, because their source or target replica went down.

        They are removed from both replicas' pending actions. No event is emitted.
        """
        for action_id in action_ids:
            if action_id in self._moving:
                self._forget(action_id)

    def _forget(self, action_id: ActionId) -> None:
        action = self._moving.pop(action_id)
        self._pending[action.source].discard(action_id)
        self._pending[action.target].discard(action_id)
