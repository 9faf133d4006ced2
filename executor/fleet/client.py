"""A pipeline's client for the shared GPU pool.

A GPU is released only once nvidia-smi shows that its memory is free. A failed pipeline keeps its GPUs until
its processes have exited, so error paths need not release anything. A restarted pipeline joins the pool
again.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from math import inf
from typing import Any, Final, Protocol

from executor.engines.serving import Tasks
from executor.fleet.engines import EngineLost
from executor.fleet.nodes import PipelineLauncher
from executor.fleet.pool import PoolDriver
from executor.system.launchers.base import NodeLost
from libra.core.ids import ReplicaId
from libra.fleet import events as ev
from libra.fleet.controller import PEER_FAILED
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import NO_GPUS, GpuSet, PipelineSpec
from libra.fleet.pool_client import GpuRequests
from libra.record.fleet_runs.metrics import Standing, StepTimes

FREE_AFTER_EXIT_S: Final = 10.0
"""How long a GPU may stay in use after the processes of its pipeline have exited."""


@dataclass(slots=True)
class Move:
    """The timing of one replica's sleep or wake-up, from command to acknowledgement, on the pool's clock.

    Attributes:
        drain_s: The time spent waiting for in-flight turns.
        engine_s: The time spent in engine calls.
        device_s: The time spent waiting for the GPU to show as free.
    """

    pipeline_id: str
    replica: int
    kind: str
    begin_s: float
    end_s: float = 0.0
    drain_s: float = 0.0
    engine_s: float = 0.0
    device_s: float = 0.0


class Attempt(Protocol):
    """The interface through which the GPU pool sleeps or wakes a pipeline's replicas, or aborts its run."""

    async def put_to_sleep(self, replica_id: ReplicaId, move: Move) -> None: ...
    async def wake(self, replica_id: ReplicaId, move: Move) -> None: ...
    def abort(self, error: BaseException) -> None: ...


class PoolClient:
    """A pipeline's client that requests GPUs from the shared pool and executes the pool's commands.

    It also records the pipeline's outcome, as a `PipelineRun`.

    Args:
        on_stop: Called when the pool stops the pipeline. The argument is the reason, such as another
            pipeline's failure, or "" if the pipeline already knows it.

    Attributes:
        failed_s: When the pipeline's last run attempt failed, on the pool's clock, or infinity if it has not.
    """

    def __init__(
        self, spec: PipelineSpec, pool: PoolDriver, launcher: PipelineLauncher, on_stop: Callable[[str], None]
    ) -> None:
        self.spec, self.pool, self.name = spec, pool, spec.pipeline_id
        self.standing, self.reason, self.failed_s = Standing.BUILDING, "", inf
        self.steps: dict[int, StepTimes] = {}
        self.moves: list[Move] = []
        self.attempt: Attempt | None = None
        self.is_admitted = False
        self._launcher, self._on_stop = launcher, on_stop
        self._tasks = Tasks(self.abort)
        self._grants: dict[Role, asyncio.Future[None]] = {}
        self._requests = GpuRequests(self.name, pool.clock.now_s)
        self._left_on: GpuSet = NO_GPUS
        self._is_leaving = False

    def join(self) -> None:
        """Register the pipeline with the GPU pool at the start of a run attempt."""
        self.standing, self.reason, self.failed_s = Standing.BUILDING, "", inf
        self.attempt, self.is_admitted, self._is_leaving, self._left_on = None, True, False, NO_GPUS
        self.tell(ev.PipelineRegistered(self.spec))
        self.tell(ev.PipelineAdmitted(self.name))

    def tell(self, event: ev.FleetEvent) -> None:
        """Send an event to the pool's controller, unless the pipeline has been ordered to stop."""
        if self.is_admitted:
            self.pool.tell(event)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that is cancelled when the pipeline leaves the GPU pool.

        An exception in the task fails the pipeline's current run attempt.
        """
        return self._tasks.spawn(work)

    def serving_gpu_s(self) -> float:
        """Return the GPU seconds that the pipeline has spent on rollout so far."""
        return self.pool.timeline.serving_gpu_s(self.name, self.pool.clock.now_s())

    async def acquire(self, role: Role, priority: Priority) -> None:
        """Request all GPUs of the trainer or the engines from the pool, and wait for the grant.

        If the pipeline is stopped, the caller is cancelled.
        """
        granted = self._grants[role] = asyncio.get_running_loop().create_future()
        self.tell(self._requests.request(role, priority))
        await granted
        self._requests.granted(role, priority)

    async def release(self, role: Role) -> None:
        """Return the trainer's or the engines' GPUs to the pool once their memory is free.

        Raises:
            UserError: If the memory is not freed in time.
        """
        await self._launcher.wait_free(self.spec.clusters[role].gpus, self.pool.config.move_timeout_s)
        self.tell(self._requests.release(role))

    def obey(self, command: ev.Command) -> None:
        """Start executing a pool command: grant GPUs, sleep or wake a replica, or stop the pipeline."""
        match command:
            case ev.GrantGpus():
                if not (granted := self._grants.pop(command.role)).done():
                    granted.set_result(None)
            case ev.SleepRank():
                self.spawn(self._sleep(command, self._move(command.rank, "sleep")))
            case ev.WakeRank():
                self.spawn(self._wake(command, self._move(command.rank, "wake")))
            case ev.StopPipeline():
                self._stop(command.reason)

    def _move(self, rank: int, kind: str) -> Move:
        return Move(self.name, rank, kind, self.pool.clock.now_s())

    async def _sleep(self, command: ev.SleepRank, move: Move) -> None:
        assert self.attempt is not None
        await self.attempt.put_to_sleep(ReplicaId(command.rank), move)
        asleep_s = self.pool.clock.now_s()
        # Time out before the pool does, because its error would not report the GPU's memory use.
        left_s = 0.9 * (move.begin_s + self.pool.config.move_timeout_s - asleep_s)
        await self._launcher.wait_free(self.spec.rollout.ranks[command.rank], round(left_s, 1))
        move.device_s = self.pool.clock.now_s() - asleep_s
        self._moved(move, ev.RankAsleep(self.name, command.rank, command.epoch))

    async def _wake(self, command: ev.WakeRank, move: Move) -> None:
        assert self.attempt is not None
        await self.attempt.wake(ReplicaId(command.rank), move)
        self._moved(move, ev.RankAwake(self.name, command.rank, command.epoch))

    def _moved(self, move: Move, answer: ev.FleetEvent) -> None:
        move.end_s = self.pool.clock.now_s()
        self.moves.append(move)
        self.tell(answer)

    def abort(self, error: BaseException) -> None:
        """Fail the pipeline's run attempt and leave the pool, after an error outside its main loop."""
        if self.is_admitted:
            if self.attempt is not None:
                self.attempt.abort(error)
            self.leave(error)

    def leave(self, error: BaseException | str | None = None) -> None:
        """Leave the pool and withdraw all GPU requests, as a failure if `error` is given. This is idempotent."""
        if not self.is_admitted:
            return
        self._is_leaving = True
        if error is None:
            self.tell(ev.PipelineClosed(self.name, "ended"))
        else:
            self._failed(str(error).partition("\n")[0] or type(error).__name__)
            self.tell(ev.PipelineFailed(self.name, self.reason))

    def _failed(self, reason: str) -> None:
        self.standing, self.reason, self.failed_s = Standing.FAILED, reason, self.pool.clock.now_s()

    def _stop(self, reason: str) -> None:
        self.is_admitted = False
        self._left_on = sum(
            each.gpus for each in self.pool.timeline.current() if each.pipeline_id == self.name
        )
        self._tasks.cancel()
        for_peer = reason.startswith(PEER_FAILED)
        if not (self._is_leaving or for_peer):
            self._failed(reason)
            if self.attempt is not None:
                self.attempt.abort(EngineLost(reason))
        reason_is_known = self._is_leaving or (self.attempt is not None and not for_peer)
        self._on_stop("" if reason_is_known else reason)

    async def gone(self) -> None:
        """Give the pipeline's GPUs back to the pool after its processes exit. Raise UserError if they stay in use."""
        self.is_admitted = False  # A crashed pool controller sends no stop command.
        self._tasks.cancel()
        await self._tasks.all_ended()
        with contextlib.suppress(NodeLost):  # The next pipeline that needs the node will detect its loss.
            await self._launcher.wait_free(self._left_on, FREE_AFTER_EXIT_S)
        self.pool.tell(ev.PipelineStopped(self.name))
