"""Collects the replicas that wait for the same weights, so that one transfer serves them all.

Rounds run one after another. A replica keeps serving until its round begins; then it pauses, and the transfer starts
once every replica of the round has paused or left.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from executor.engines._http.client import EngineClient
from executor.engines.weights import DiskUpdate
from libra.core.ids import ReplicaId

_COLLECT_S: Final = 0.002
"""The controller asks all replicas to load at once, but each asks here from a task of its own."""


class Receiver:
    """One replica in a round. `result` is a folder if it has to load from the disk instead, and done once it left."""

    client: EngineClient

    def __init__(self, replica_id: ReplicaId, version: int, tp: int) -> None:
        self.replica_id, self.version, self.tp = replica_id, version, tp
        self.admitted, self.settled = asyncio.Event(), asyncio.Event()
        self.result: asyncio.Future[DiskUpdate | None] = asyncio.get_running_loop().create_future()

    @property
    def waits(self) -> bool:
        """Whether it still needs the weights."""
        return not self.result.done()

    async def load(self, client: EngineClient) -> DiskUpdate | None:
        """Report that the engine stands still, and wait for the transfer."""
        self.client = client
        self.settled.set()
        return await self.result

    def leave(self) -> None:
        """Let the round go on without this replica."""
        self.result.cancel()
        self.settled.set()

    def finish(self, instead: DiskUpdate | None = None) -> None:
        """End its wait with success."""
        if self.waits:
            self.result.set_result(instead)

    def fail(self, error: BaseException) -> None:
        """End its wait with an error."""
        if self.waits:
            self.result.set_exception(error)

    async def call(self, work: Awaitable[None]) -> bool:
        """Await a call to its engine, and tell whether that worked. An error is this replica's failure alone."""
        task = asyncio.ensure_future(work)
        try:
            await asyncio.wait({task, self.result}, return_when=asyncio.FIRST_COMPLETED)
            if task.done() and (error := task.exception()):
                self.fail(error)
            return task.done() and not task.exception()
        finally:
            task.cancel()


class Rounds:
    """transfer(version, receivers): finishes or fails each of them. If it raises, all that still wait fail."""

    def __init__(self, transfer: Callable[[int, list[Receiver]], Awaitable[None]]) -> None:
        self._transfer = transfer
        self._waiting: list[Receiver] = []
        self._task: asyncio.Task[None] | None = None

    async def enter(self, replica_id: ReplicaId, version: int, tp: int) -> Receiver:
        """Wait until the replica's round begins. The caller must then call `load` or `leave`."""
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
