"""Rollout engines that sleep while their GPUs are lent to the trainer.

The controller sees a sleeping engine as a stopped replica with free GPUs. When a lent replica is started
again, its engine wakes with the newest weights, or is relaunched if waking fails. Sleeping engines that were
not lent are terminated when a new GPU plan starts a replica or the trainer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from executor.engines.errors import LoadFailed
from executor.engines.http.client import ModelInfo, is_up
from executor.engines.replica import RealReplica
from executor.engines.replica_state import ReplicaState
from executor.engines.rollout import VllmEngines
from libra.core import actions as act
from libra.core.ids import ActionId, FailureKind, ReplicaId


class WarmEngines(VllmEngines):
    """vLLM engines that sleep when stopped, so that they can resume without a new process.

    Attributes:
        before_new_replica: A hook awaited before a replica's first launch, to clear idle processes from its
            GPUs.
        were_lent: The sleeping replicas that were lent to the trainer, and should be woken.
    """

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self._asleep: dict[ReplicaId, RealReplica] = {}
        self._models: dict[ReplicaId, ModelInfo] = {}
        self.were_lent: set[ReplicaId] = set()
        self.before_new_replica: Callable[[], Awaitable[None]] = lambda: self.end_sleepers(())

    def stop(self, action_id: ActionId, action: act.StopReplica) -> None:
        """Stop a replica by putting its engine to sleep, after any weight load in flight."""
        if action.replica_id in self._states:
            self._on_replica(action.replica_id, action_id, self._park)
        else:
            super().stop(action_id, action)

    async def _park(self, state: ReplicaState, replica: RealReplica, action_id: ActionId) -> None:
        await self._sleep(state, replica, action_id)
        if state.replica is replica:
            state.replica, self._asleep[state.plan.replica_id] = None, replica
            self.were_lent.discard(state.plan.replica_id)
            self._take_down(state, FailureKind.ABORTED, "the replica was stopped")

    async def _bring_up(self, state: ReplicaState) -> tuple[RealReplica, ModelInfo]:
        replica_id = state.plan.replica_id
        if replica_id not in self._models:
            await self.before_new_replica()
        elif (replica := self._asleep.pop(replica_id, None)) is not None:
            try:
                if (
                    replica_id in self.were_lent
                    and replica.plan == state.plan
                    and await self._try_wake(replica)
                ):
                    return replica, self._models[replica_id]
            except BaseException:
                await replica.stop(0.0)
                raise
            await replica.stop(0.0)
        replica, self._models[replica_id] = await super()._bring_up(state)
        return replica, self._models[replica_id]

    async def _try_wake(self, replica: RealReplica) -> bool:
        if not await is_up(replica.client):
            self._note(f"{replica.name}: died in its sleep, and is launched again")
            return False
        try:
            path, first = self._weights.launch_from()
            if self._weights.published_version() == first:
                await self._bring_version.from_folder(replica, path, first)
            await self._bring_version.catch_up(replica)
        except LoadFailed as error:
            self._note(f"{error}; it is launched again")
            return False
        return True

    async def end_sleepers(self, but: Collection[ReplicaId]) -> None:
        """Terminate all sleeping engines except those in `but`, and wait for them to exit."""
        ending = [self._states[replica_id] for replica_id in self._asleep if replica_id not in but]
        for state in ending:
            state.going = self._tasks.spawn(self._asleep.pop(state.plan.replica_id).stop())
        await asyncio.gather(*(state.wait_gone() for state in ending))

    async def close(self) -> None:
        """Shut down all engines, including sleeping ones."""
        for replica_id, replica in self._asleep.items():
            self._states[replica_id].replica = replica
        self._asleep.clear()
        await super().close()
