"""The driver's state for each replica across restarts: its current engine, work in flight and GPUs."""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

from executor.engines.http.client import ModelInfo
from executor.engines.launch import ReplicaPlan
from executor.engines.ranks import RankBalancer
from executor.engines.replica import RealReplica
from executor.engines.turns import SlotLedger, Turn
from libra.core import events as ev
from libra.core.actions import StartReplica
from libra.core.errors import UserError
from libra.core.ids import ActionId, NodeId, ReplicaId, WeightVersion
from libra.core.layouts import AttentionDp
from libra.cost.hardware import Model
from libra.cost.serving.kv_cache import CacheGroups, KvCache


class Life:
    """The driver's state for one rollout replica, kept across engine restarts.

    Attributes:
        replica: The running engine, or None while it is down or starting.
        turns: The turns in flight, in submission order.
    """

    def __init__(
        self, plan: ReplicaPlan, max_num_seqs: int, dp: int = 1, groups: CacheGroups | None = None
    ) -> None:
        """Create the state of a stopped replica. `max_num_seqs` applies to each of the `dp` attention ranks."""
        self._groups = groups
        self.plan = plan
        self.max_num_seqs = dp * max_num_seqs
        self.dp = dp
        self.ranks = RankBalancer(dp)
        self.replica: RealReplica | None = None
        self.starting = False
        self.sleeps = False  # True from the sleep command until the replica is awake again.
        self.paused_for: WeightVersion | None = None  # The weight version being loaded.
        self.going: asyncio.Task[Any] | None = None  # The task that stops the previous engine.
        self.loading = asyncio.Lock()
        self.slots = SlotLedger(self.max_num_seqs)
        self.turns: dict[ActionId, Turn] = {}
        self.pending: set[ActionId] = set()  # Unfinished actions, such as weight loads and drains.
        self.drains: list[ActionId] = []
        self.tasks: set[asyncio.Task[Any]] = set()  # Cancelled when the replica goes down.
        self.watch: asyncio.Task[Any] | None = None  # The health check task, also in `tasks`.
        self.hold: asyncio.Task[Any] | None = None  # The latest task that pinned the weight version.
        self.max_model_len = 0
        self.cache = KvCache(-1)  # Until the engine reports its cache.

    def check_start(self, action: StartReplica) -> None:
        """Raise `UserError` if the replica is running or starting, or if `action` changes its TP size or node."""
        if self.replica is not None or self.starting:
            raise UserError("it is running or starting")
        if (action.tp, action.node_id) != (self.plan.tp, self.plan.node_id):
            raise UserError(
                f"the replica is registered with TP {self.plan.tp} on node {self.plan.node_id}; use a new id "
                "to change either"
            )

    async def wait_gone(self) -> None:
        """Wait until the replica's previous engine has fully exited."""
        if self.going is not None:
            await asyncio.wait({self.going})

    def begin(self, replica: RealReplica, model: ModelInfo, num_draft_tokens: int) -> None:
        """Attach a newly started, healthy engine and reset the per-engine state."""
        self.replica, self.sleeps, self.paused_for = replica, False, None
        self.loading = asyncio.Lock()
        self.slots = SlotLedger(self.max_num_seqs)
        self.ranks = RankBalancer(self.dp)
        self.tasks = set()
        self.max_model_len = model.max_model_len
        self.cache = model.cache.cache(self._groups, num_draft_tokens) if model.cache else KvCache(-1)

    def add_task(self, task: "asyncio.Task[Any]") -> None:
        """Register a task to cancel when the replica goes down."""
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def ready_event(self, action_id: ActionId) -> ev.ReplicaReady:
        """Build the event announcing that the replica accepts turns."""
        assert self.replica is not None
        return ev.ReplicaReady(
            action_id,
            self.plan.replica_id,
            self.plan.tp,
            self.plan.node_id,
            self.replica.version,
            self.cache.capacity_tokens,
            self.max_num_seqs,
            self.max_model_len,
            self.cache.state_tokens,
            self.cache.window_tokens,
            self.cache.window_fraction,
        )

    def end(self) -> tuple[list[Turn], list[ActionId]]:
        """Cancel the tasks of a replica that has gone down, and return its turns and pending actions in order.

        The caller must report these as failed.
        """
        turns, pending = list(self.turns.values()), sorted(self.pending)
        self.turns, self.pending, self.drains = {}, set(), []
        current = asyncio.current_task()
        for task in list(self.tasks):
            if task is not current:
                task.cancel()
        self.tasks = set()
        return turns, pending


class Lives(dict[ReplicaId, Life]):
    """The state of every rollout replica by id, including stopped and lost ones.

    Args:
        plans: The initial replicas.
        gpus: The GPU indices that replicas may use on each node, empty on CPU.
        launches_more: Whether additional replicas can be started.
        model: The architecture of the served model, if it is known.

    Attributes:
        allowed: The current value of `gpus`, which changes as GPUs move between training and rollout
            (`executor.sharing.swap.gpus`).
    """

    def __init__(
        self,
        plans: Iterable[ReplicaPlan],
        gpus: Sequence[range],
        max_num_seqs: int,
        *,
        launches_more: bool,
        attention_dp: AttentionDp = (),
        model: Model | None = None,
    ) -> None:
        self._model = model
        self._max_num_seqs = max_num_seqs
        self._ranks = dict(attention_dp)
        super().__init__((plan.replica_id, self._new_replica_state(plan)) for plan in plans)
        self.allowed = [set(each) for each in gpus]
        self._launches_more = launches_more

    def _new_replica_state(self, plan: ReplicaPlan) -> Life:
        groups = CacheGroups(self._model, plan.tp) if self._model else None
        return Life(plan, self._max_num_seqs, self._ranks.get(plan.tp, 1), groups)

    def begin_start(self, action: StartReplica) -> Life:
        """Mark a replica as starting and assign it free GPUs. Raises `UserError` if it cannot start."""
        life = self.get(action.replica_id)
        if life is None:
            if not self._launches_more:
                raise UserError("no such replica, and Libra cannot add externally started engines")
            life = self._new_replica_state(ReplicaPlan(action.replica_id, action.tp, action.node_id))
        life.check_start(action)
        life.plan = replace(life.plan, gpus=self._gpus_for(life))
        life.starting = True
        self[action.replica_id] = life
        return life

    def _gpus_for(self, life: Life) -> tuple[int, ...]:
        """Choose free GPUs for a replica, preferring the ones it had before."""
        if not self.allowed:
            return ()
        free = self.free_gpus(life.plan.node_id)
        if life.plan.gpus and set(life.plan.gpus).issubset(free):
            return life.plan.gpus
        if len(free) < life.plan.tp:
            raise UserError(
                f"{len(free)} GPUs of node {life.plan.node_id} are free, and the replica needs {life.plan.tp}"
            )
        return tuple(free[: life.plan.tp])

    def free_gpus(self, node_id: NodeId) -> list[int]:
        """Return the node's GPUs, sorted, that neither the trainer nor a running or starting replica uses."""
        taken = {
            gpu
            for life in self._replicas_on_node(node_id)
            if life.replica or life.starting
            for gpu in life.plan.gpus
        }
        return sorted(self.allowed[node_id] - taken)

    def _replicas_on_node(self, node_id: NodeId) -> list[Life]:
        return [life for life in self.values() if life.plan.node_id == node_id]

    async def wait_room(self, life: Life) -> None:
        """Wait until the replica's previous engine and all earlier engines on its GPUs have exited."""
        await life.wait_gone()
        await self.wait_vacated(life.plan.node_id, life.plan.gpus)

    async def wait_vacated(self, node_id: NodeId, gpus: Collection[int]) -> None:
        """Wait until all stopping engines on these GPUs have exited."""
        for life in self._replicas_on_node(node_id):
            if not set(gpus).isdisjoint(life.plan.gpus):
                await life.wait_gone()
