"""The driver's side of weight sync without files: a collective broadcast, or shared memory when colocated."""

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from executor.backend.rounds import Receiver
from executor.engines.errors import EngineTimeout
from executor.engines.http.client import EngineClient
from executor.engines.weights import BroadcastUpdate, DiskUpdate, Packing
from executor.system.launchers.base import Node
from executor.trainer.client import TrainerLost
from libra.core.errors import UserError
from libra.core.ids import ReplicaId, WeightVersion

_GRACE_S: Final = 60.0
"""The maximum time that a healthy engine may take to return from an aborted transfer."""
_ABORT_TIMEOUT_S: Final = 10.0


async def abort_group(trainer: Any, port: int) -> None:
    """Make the trainer abort and free the weight broadcast's process group on `port`.

    An unresponsive trainer is ignored here, because it is reported elsewhere.
    """
    with contextlib.suppress(UserError, TimeoutError):
        await asyncio.wait_for(trainer.abort_direct(port), _ABORT_TIMEOUT_S)


@dataclass
class _Group:
    """A process group that connects the trainer to the workers of several engines.

    Attributes:
        error: The first failure that cannot be attributed to a single engine.
    """

    port: int
    clients: dict[ReplicaId, EngineClient]
    error: BaseException | None = None


class Broadcasts:
    """Broadcasts the trainer's weights to several rollout engines through one process group.

    The group is reused while the same engines sync together. If an engine fails, the group is aborted and the
    others receive the whole model again in a new group, so only that engine is lost.

    Args:
        master: The node of trainer rank 0.
        deadline_s: The timeout for joining the group, and separately for the transfer.

    Attributes:
        weights: Each tensor's name, dtype and shape. Must be set before the first transfer.
    """

    def __init__(self, trainer: Any, master: Node, backend: str, packing: Packing, deadline_s: float) -> None:
        self._trainer, self._master, self._backend = trainer, master, backend
        self._packing, self._deadline_s = packing, deadline_s
        self._groups: list[_Group] = []
        self._one_by_one = asyncio.Lock()
        self._num_restarts = 0
        self.weights: Sequence[tuple[str, str, list[int]]] = ()

    def restart(self, master: Node) -> None:
        """Discard the process groups after a trainer restart, and use the new rank 0 node."""
        self._master, self._groups = master, []
        self._num_restarts += 1

    async def alone(
        self, replica_id: ReplicaId, version: WeightVersion, tp: int, end_turn: Callable[[], None]
    ) -> BroadcastUpdate:
        """Wait for earlier broadcasts, then return the parameters of a broadcast to this replica alone.

        During the wait, the replica keeps serving and its timeout has not started.
        """
        world_size = 1 + tp
        host, port = self._master.address, await self._master.any_port()
        names, dtypes, shapes = zip(*self.weights, strict=True)
        turn = contextlib.ExitStack()
        turn.callback(end_turn)
        await self._one_by_one.acquire()
        turn.callback(self._one_by_one.release)
        return BroadcastUpdate(
            host,
            port,
            world_size,
            join=partial(self._open_group, int(replica_id), host, port, world_size),
            send=partial(self._trainer.push, int(replica_id), int(version)),
            names=tuple(names),
            dtypes=tuple(dtypes),
            shapes=tuple(tuple(shape) for shape in shapes),
            packing=self._packing,
            done=turn.close,
            sender=self._num_restarts,
            leave=partial(abort_group, self._trainer, port),
        )

    async def _open_group(self, key: int, host: str, port: int, world_size: int) -> None:
        packing = self._packing
        await self._trainer.init_direct(
            key, host, port, world_size, self._backend, self._deadline_s, packing.bucket_bytes, packing.splits
        )

    async def leave(self, replica_id: ReplicaId) -> None:
        """Close the process group that contains the replica, if any."""
        for group in [each for each in self._groups if replica_id in each.clients]:
            await self._close(group)

    async def _close(self, group: _Group) -> None:
        self._groups = [each for each in self._groups if each is not group]
        await abort_group(self._trainer, group.port)

    async def transfer(self, version: int, receivers: list[Receiver]) -> None:
        """Broadcast a weight version, and mark every receiver as finished or failed."""
        error = await self._attempt(version, receivers)
        rest = [each for each in receivers if each.waits]
        if isinstance(error, TrainerLost) or len(receivers) == 1:
            pass
        elif 0 < len(rest) < len(receivers):
            await self.transfer(version, rest)
        elif not isinstance(error, TimeoutError):  # No engine has failed visibly, so try each alone.
            for each in rest:
                if each.waits:
                    await self.transfer(version, [each])
        for each in rest:
            each.fail(error or UserError("the transfer was aborted"))

    async def _attempt(self, version: int, receivers: list[Receiver]) -> BaseException | None:
        clients = {each.replica_id: each.client for each in receivers}
        key = int(receivers[0].replica_id)
        group = next((each for each in self._groups if each.clients == clients), None)
        if group is None:
            for replica_id in clients:
                await self.leave(replica_id)
            group = _Group(await self._master.any_port(), clients)
            self._groups.append(group)
            world_size = 1 + sum(each.tp for each in receivers)
            joining = self._open_group(key, self._master.address, group.port, world_size)
            if not await self._run_collective(
                group, joining, partial(self._join, group, receivers), receivers
            ):
                return group.error
        sending = self._trainer.push(key, version)
        await self._run_collective(group, sending, partial(self._receive, group, version), receivers)
        return group.error

    async def _join(self, group: _Group, receivers: list[Receiver], receiver: Receiver) -> None:
        info = {
            "master_address": self._master.address,
            "master_port": group.port,
            "rank_offset": 1 + sum(each.tp for each in receivers[: receivers.index(receiver)]),
            "world_size": 1 + sum(each.tp for each in receivers),
            **self._packing.fields(init=True),
        }
        if problem := await receiver.client.call_workers("libra_join_group", init_info=json.dumps(info)):
            group.error = group.error or UserError(problem)

    async def _receive(self, group: _Group, version: int, receiver: Receiver) -> None:
        names, dtypes, shapes = zip(*self.weights, strict=True)
        more = self._packing.fields(init=False)
        await receiver.client.receive_weights(names, dtypes, shapes, version, more=more)
        if problem := await receiver.client.call_workers("libra_end_transfer"):
            group.error = group.error or UserError(problem)
        else:
            receiver.finish()

    async def _run_collective(
        self,
        group: _Group,
        sender: Awaitable[object],
        work: Callable[[Receiver], Awaitable[None]],
        receivers: list[Receiver],
    ) -> bool:
        """Run the trainer's `sender` and each engine's `work` concurrently, and return whether all succeeded.

        On failure, the process group is aborted.
        """

        async def send() -> bool:
            try:
                await sender
            except UserError as error:
                group.error = error if isinstance(error, TrainerLost) else group.error or error
                return False
            return True

        calls = {each: asyncio.create_task(each.call(work(each))) for each in receivers}
        tasks = {asyncio.create_task(send()), *calls.values()}
        try:
            try:
                for ended in asyncio.as_completed(tasks, timeout=self._deadline_s):
                    if not await ended or group.error:
                        break
                else:
                    return True
            except TimeoutError as error:
                group.error = error
            await self._abort(group, tasks)
            for receiver, call in calls.items():
                if not call.done():
                    receiver.fail(TimeoutError())
            return False
        finally:
            for task in tasks:
                task.cancel()

    async def _abort(self, group: _Group, tasks: set[asyncio.Task[bool]]) -> None:
        """Abort the process group repeatedly until all tasks finish or the grace period expires.

        One abort is not enough, because it may reach the trainer before the group is created.
        """
        clock = asyncio.get_running_loop().time
        end_s = clock() + min(self._deadline_s, _GRACE_S)
        while True:
            await self._close(group)
            _, pending = await asyncio.wait(tasks, timeout=min(1.0, self._deadline_s))
            if not pending or clock() >= end_s:
                return


class Handover:
    """Streams weights from a colocated trainer to the rollout replicas on the same GPUs.

    The trainer gathers its sharded weights once for all replicas.

    Args:
        ranks: The trainer ranks on each replica's GPUs, in worker order.
        fall_back: Called with the reason if a replica cannot map the trainer's buffers. Returns weights on
            disk instead.
    """

    def __init__(
        self,
        trainer: Any,
        ranks: Mapping[ReplicaId, Sequence[int]],
        bucket_bytes: int,
        deadline_s: float,
        fall_back: Callable[[str], Awaitable[DiskUpdate]],
    ) -> None:
        self._trainer, self._ranks, self._bucket_bytes = trainer, ranks, bucket_bytes
        self._deadline_s, self._fall_back = deadline_s, fall_back

    async def transfer(self, version: int, receivers: list[Receiver]) -> None:
        """Transfer a weight version, and mark every receiver as finished or failed.

        Raises:
            UserError: If the trainer fails.
        """
        offer = await self._trainer.open_handover(version, self._ranks_of(receivers), self._bucket_bytes)
        problems: dict[Receiver, str] = {}

        async def connect(receiver: Receiver) -> None:
            handles = [offer["handles"][rank] for rank in self._ranks[receiver.replica_id]]
            async with asyncio.timeout(self._deadline_s):
                problem = next((each["error"] for each in handles if "error" in each), "")
                call = receiver.client.call_workers
                if problem := problem or await call("libra_open_handover", handles=json.dumps(handles)):
                    problems[receiver] = problem
                    await call("libra_close_handover")

        await asyncio.gather(*(each.call(connect(each)) for each in receivers))
        connected = [each for each in receivers if each.waits and each not in problems]
        await self._stream(connected, json.dumps(offer["weights"]))
        for receiver, problem in problems.items():
            receiver.finish(await self._fall_back(problem))

    async def _stream(self, receivers: list[Receiver], weights: str) -> None:
        """Stream the weights to the connected engines.

        A stuck engine blocks the whole trainer, so it is abandoned at half the deadline. That leaves time for
        the other engines.
        """

        async def load(receiver: Receiver) -> None:
            async with asyncio.timeout(self._deadline_s):
                await receiver.client.call_workers("libra_load_handover", weights=weights)

        loads = asyncio.gather(*(each.call(load(each)) for each in receivers))
        try:
            errors = await self._trainer.hand_over(self._ranks_of(receivers), self._deadline_s / 2)
            for receiver in receivers:
                for rank in self._ranks[receiver.replica_id]:
                    if errors[rank]:  # An engine whose own call already failed keeps that error.
                        receiver.fail(EngineTimeout(errors[rank]))
            await loads
        finally:
            loads.cancel()
        # Finish last: only at this point is the buffers' memory free for the KV cache.
        for receiver in receivers:
            receiver.finish()

    def _ranks_of(self, receivers: list[Receiver]) -> list[int]:
        return [rank for each in receivers for rank in self._ranks[each.replica_id]]
