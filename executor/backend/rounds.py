"""Scheduling of weight syncs: replicas waiting for one version share a transfer, and none overlaps a train step."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from executor.engines.http.client import EngineClient
from executor.engines.weights import DiskUpdate
from libra.core.ids import ReplicaId

_COLLECT_S: Final = 0.002
"""The window for batching load requests, which are issued together but arrive from separate tasks."""


class Receiver:
    """A rollout replica that takes part in a batched weight transfer.

    Attributes:
        result: A future that resolves to a `DiskUpdate` if the replica must load from disk instead. It is
            cancelled if the replica leaves.
    """

    client: EngineClient

    def __init__(self, replica_id: ReplicaId, version: int, tp: int) -> None:
        self.replica_id, self.version, self.tp = replica_id, version, tp
        self.admitted, self.settled = asyncio.Event(), asyncio.Event()
        self.result: asyncio.Future[DiskUpdate | None] = asyncio.get_running_loop().create_future()

    @property
    def waits(self) -> bool:
        """Whether the replica is still waiting for the weights."""
        return not self.result.done()

    async def load(self, client: EngineClient) -> DiskUpdate | None:
        """Signal that the engine is paused, and wait for the weight transfer.

        Returns None, or the weights on disk if the engine must load those instead.
        """
        self.client = client
        self.settled.set()
        return await self.result

    def leave(self) -> None:
        """Withdraw this replica, so that the transfer proceeds without it."""
        self.result.cancel()
        self.settled.set()

    def finish(self, instead: DiskUpdate | None = None) -> None:
        """Mark the transfer as done, optionally telling the replica to load from disk `instead`."""
        if self.waits:
            self.result.set_result(instead)

    def fail(self, error: BaseException) -> None:
        """Fail this replica's weight transfer, if it is still pending."""
        if self.waits:
            self.result.set_exception(error)

    async def call(self, work: Awaitable[None]) -> bool:
        """Await a call to this replica's engine, and return whether it succeeded.

        An error fails only this replica's weight transfer instead of being raised.
        """
        task = asyncio.ensure_future(work)
        try:
            await asyncio.wait({task, self.result}, return_when=asyncio.FIRST_COMPLETED)
            if task.done() and (error := task.exception()):
                self.fail(error)
            return task.done() and not task.exception()
        finally:
            task.cancel()
            # The call can fail just as it is cancelled, and asyncio logs an error that nobody has read.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())


class Rounds:
    """Batches weight syncs into sequential rounds, each of which sends one version to several replicas.

    A replica keeps serving until its round begins, and then pauses. The transfer starts once all replicas in
    the round have paused or left.

    Args:
        transfer: Sends a version, and marks each replica's `Receiver` finished or failed. If it raises, all
            pending receivers fail.
    """

    def __init__(self, transfer: Callable[[int, list[Receiver]], Awaitable[None]]) -> None:
        self._transfer = transfer
        self._waiting: list[Receiver] = []
        self._task: asyncio.Task[None] | None = None

    async def enter(self, replica_id: ReplicaId, version: int, tp: int) -> Receiver:
        """Queue a replica for a weight transfer, and wait until its round begins.

        The caller must then call the receiver's `load` or `leave`.
        """
        receiver = Receiver(replica_id, version, tp)
        self._waiting.append(receiver)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        try:
            await receiver.admitted.wait()
        except BaseException:
            receiver.leave()
            raise
        return receiver

    async def _run(self) -> None:
        while self._waiting:
            await asyncio.sleep(_COLLECT_S)
            version = self._waiting[0].version
            admitted = [each for each in self._waiting if each.version == version]
            self._waiting = [each for each in self._waiting if each.version != version]
            for each in admitted:
                each.admitted.set()
            for each in admitted:
                await each.settled.wait()
            receivers = sorted((each for each in admitted if each.waits), key=lambda each: each.replica_id)
            try:
                if receivers:
                    await self._transfer(version, receivers)
            except Exception as error:
                for each in receivers:
                    each.fail(error)


class TrainerTurns:
    """A lock between train steps and weight transfers that gives transfers priority.

    Transfers requested during a step run before the next step. An engine keeps serving while it waits.
    """

    def __init__(self) -> None:
        self._transfers: set[object] = set()
        self._no_transfer, self._no_step = asyncio.Event(), asyncio.Event()
        self._no_step.set()

    async def begin_transfer(self) -> Callable[[], None]:
        """Wait for the current train step, and block new steps until the returned function is called."""
        token = object()

        def end() -> None:
            self._transfers.discard(token)
            if not self._transfers:
                self._no_transfer.set()

        self._transfers.add(token)
        self._no_transfer.clear()
        try:
            await self._no_step.wait()
        except BaseException:
            end()
            raise
        return end

    @asynccontextmanager
    async def step(self, settle: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
        """Wait for pending weight transfers, then block new ones for the duration of a train step.

        Args:
            settle: Waits until every weight load that the controller has issued is queued for this lock.
        """
        await settle()
        while self._transfers:
            await self._no_transfer.wait()
            await settle()
        self._no_step.clear()
        try:
            yield
        finally:
            self._no_step.set()
