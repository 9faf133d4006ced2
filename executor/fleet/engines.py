"""A pipeline's engines, which sleep and wake on the pool's commands and not on actions of its own controller."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from executor.engines.errors import EngineError, LoadFailed
from executor.engines.lives import Life
from executor.engines.replica import RealReplica
from executor.engines.rollout import VllmEngines
from executor.trainer.client import TrainerLost
from libra.core import events as ev
from libra.core.actions import AbortTurn
from libra.core.ids import NO_ACTION, ReplicaId, WeightVersion


class EngineLost(TrainerLost):
    """An engine died, or did not sleep or wake. Its pipeline restarts as after the loss of its trainer."""


class PooledEngines(VllmEngines):
    """A lost engine cannot restart by itself on GPUs that may be another's by then, so its loss ends the attempt."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self.on_lost: Callable[[EngineLost], None] = lambda error: None
        self._closed: set[ReplicaId] = set()
        self._evaluating: set[asyncio.Task[None]] = set()

    def hold(
        self, replica_id: ReplicaId, version: WeightVersion, work: Callable[[RealReplica], Awaitable[None]]
    ) -> asyncio.Task[None] | None:
        """See `VllmEngines`. A load would wake a sleeping replica, so that one counts as down."""
        task = None if replica_id in self._closed else super().hold(replica_id, version, work)
        if task is not None:
            self._evaluating.add(task)
            task.add_done_callback(self._evaluating.discard)
        return task

    def close_routing(self, replica_id: ReplicaId) -> None:
        """Tell the controller that the replica takes no more turns."""
        self._closed.add(replica_id)
        self._emit(ev.ReplicaStopped(NO_ACTION, replica_id))

    async def empty(self, replica_id: ReplicaId, drain_s: float, evaluation_s: float) -> None:
        """Give turns and an evaluation so long to end, then abort them. Turns keep their tokens."""
        life = self._lives[replica_id]
        await _wait([turn.task for turn in life.turns.values() if turn.task], drain_s)
        for turn in life.turns.values():
            self._server.abort(AbortTurn(turn.action.trajectory_id, turn.action_id, "going to sleep"))
        await _wait(life.tasks & self._evaluating, evaluation_s)
        for task in life.tasks & self._evaluating:
            task.cancel()
        await _wait({*life.tasks, *(turn.task for turn in life.turns.values() if turn.task)} - {life.watch})

    async def free_memory(self, replica_id: ReplicaId) -> None:
        """Put an empty replica to sleep. Raises EngineLost."""
        life, replica = self._running(replica_id)
        try:
            async with life.loading:
                await replica.sleep(self._bring_version.deadline_s)
        except EngineError as error:
            raise EngineLost(f"{replica.name}: did not go to sleep: {error}") from error

    async def serve_again(self, replica_id: ReplicaId) -> None:
        """Wake it with the newest weights, even if they come meanwhile, and open routing. Raises EngineLost."""
        life, replica = self._running(replica_id)
        try:
            async with life.loading:
                await self._bring_version.catch_up(replica)
        except LoadFailed as error:
            raise EngineLost(str(error)) from error
        self._running(replica_id)
        self._closed.discard(replica_id)
        self._emit(life.ready_event(NO_ACTION))

    def _running(self, replica_id: ReplicaId) -> tuple[Life, RealReplica]:
        life = self._lives[replica_id]
        if life.replica is None:
            raise EngineLost(f"replica {replica_id} is down")
        return life, life.replica

    def _lose(self, life: Life, replica: RealReplica, message: str) -> None:
        if life.replica is replica:
            self.on_lost(EngineLost(message))
        super()._lose(life, replica, message)


async def _wait(tasks: Collection[Any], limit_s: float | None = None) -> None:
    if tasks and limit_s != 0:
        await asyncio.wait(tasks, timeout=limit_s)
