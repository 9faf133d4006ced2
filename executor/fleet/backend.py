"""The real backend for an RL pipeline that uses GPUs only while a shared pool grants them.

The trainer starts first, then the engines, and each releases its GPUs afterwards. To sleep, an engine stops
receiving turns, aborts those in flight and frees its GPU memory. To wake, it loads the newest weights and
receives turns again.

The pipeline's own controller still decides when to train and how to route turns among the engines that are
awake. As in the simulator, `libra.fleet.pool_client` decides what to request from the pool and report to it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, TextIO, cast

from executor.fleet.client import Move, PoolClient
from executor.fleet.engines import PooledEngines
from executor.monitoring.evaluation import Evaluator
from executor.runtime.lifecycle import Host, Outcome, RealBackend
from executor.trainer.batch import TrainBatch
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.ids import EndReason, ReplicaId, WeightVersion
from libra.core.ports import Ports
from libra.fleet.names import Priority, Role
from libra.fleet.pool_client import STALLED, PoolPort, PoolProtocol, StreamingGate, Then
from libra.record.fleet_runs.metrics import Standing, StepTimes

_EVALUATION_TRIES: Final = 3


class PooledBackend(RealBackend):
    """The real backend of an RL pipeline whose GPUs are granted by a shared pool.

    Each restart of the pipeline creates a new instance. Further arguments go to `RealBackend`.

    Args:
        client: The pipeline's connection to the pool. The trainer must already have been started on GPUs
            acquired through it.
    """

    engines_type = PooledEngines

    def __init__(self, client: PoolClient, out: TextIO, *arguments: Any, **named: Any) -> None:
        self.status_out = out
        super().__init__(*arguments, **named)
        self._client, self._now = client, client.pool.clock.now_s
        self._engines = cast(PooledEngines, self.engines)
        self._engines.on_lost = client.abort
        experiment = self._plan.resolved.experiment
        self._batch_size = experiment.batch_size
        self._protocol = PoolProtocol(
            client.spec,
            self.controller.view,
            self._pool_port(),
            experiment.batch_size,
            experiment.n_samples,
            experiment.total_steps,
            client.pool.config.yield_after_s,
        )
        # Each event is set once the controller has stopped routing to the replica.
        self._closing: dict[ReplicaId, asyncio.Event] = {}
        self._is_routing = False
        self._awake: set[ReplicaId] = set()
        self._woke = asyncio.Event()
        client.steps = {step: times for step, times in client.steps.items() if step < self.version}

    # Startup and shutdown

    async def start(self, start_version: int) -> None:
        """Start the trainer, then the engines, and return their GPUs to the pool. May raise UserError.

        Both are left idle, with all engines asleep.
        """
        client = self._client
        await self._trainer.wait_ready(self._plan.config.engines.startup_timeout_s)
        await client.release(Role.ACTOR_TRAIN)
        await client.acquire(Role.ACTOR_INFER, Priority.INITIALIZATION)
        client.attempt = self
        await super().start(start_version)
        replicas = [replica.replica_id for replica in self._plan.replicas]
        for replica_id in replicas:
            self._engines.close_routing(replica_id)
        await asyncio.gather(*map(self._engines.free_memory, replicas))
        await client.release(Role.ACTOR_INFER)
        self.start_s = self.clock.now_s()

    async def run(self, host: Host, version: WeightVersion) -> Outcome:
        """Run the training loop, and deregister from the GPU pool before any process is stopped."""
        self._is_routing = True
        if self._client.is_admitted:
            self._client.standing = Standing.RUNNING
            self._client.spawn(self._report_loads())
        outcome = await super().run(host, version)
        stalled = STALLED if outcome.reason is EndReason.STALLED else None
        self._client.leave(None if outcome.reason is EndReason.INTERRUPTED else outcome.error or stalled)
        return outcome

    def abort(self, error: BaseException) -> None:
        """Fail the run with `error`."""
        self.driver.fail(error)

    async def _evaluate_last(self, evaluator: Evaluator, version: int) -> bool:
        """Run the final evaluation, retrying if another pipeline's trainer preempts the engine."""
        self._protocol.demand.open(self._batch_size)
        for _ in range(_EVALUATION_TRIES):
            while not self._awake:
                self._woke.clear()
                await self._woke.wait()
            if await super()._evaluate_last(evaluator, version):
                return True
        return False

    # Pool commands

    async def put_to_sleep(self, replica_id: ReplicaId, move: Move) -> None:
        """Stop routing to a replica, drain it and free its GPU memory.

        Args:
            move: The timing record that receives the durations.
        """
        config = self._client.pool.config
        self._awake.discard(replica_id)
        self._engines.close_routing(replica_id)
        if self._is_routing:  # Turns may be routed here until the controller handles the stop.
            await self._closing.setdefault(replica_id, asyncio.Event()).wait()
        closed_s = self._now()
        await self._engines.empty(replica_id, config.drain_s, (config.move_timeout_s - config.drain_s) / 2)
        empty_s = self._now()
        await self._engines.free_memory(replica_id)
        move.drain_s, move.engine_s = empty_s - closed_s, self._now() - empty_s

    async def wake(self, replica_id: ReplicaId, move: Move) -> None:
        """Wake a sleeping replica, and store the duration in the timing record `move`."""
        begin_s = self._now()
        await self._engines.serve_again(replica_id)
        move.engine_s = self._now() - begin_s
        self._awake.add(replica_id)
        self._woke.set()

    def _on_engine_event(self, event: ev.Event) -> None:
        if self._evaluator and self._is_routing and isinstance(event, ev.ReplicaReady):  # A wake-up.
            self._evaluator.on_loaded(event.replica_id, event.weight_version)
        super()._on_engine_event(event)

    # Train steps

    def _pool_port(self) -> PoolPort:
        client = self._client
        return PoolPort(
            tell=client.tell,
            now_s=self._now,
            later=asyncio.get_running_loop().call_later,
            serving_gpu_s=client.serving_gpu_s,
            acquire=partial(self._spawn, partial(client.acquire, Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING)),
            release=partial(self._spawn, partial(client.release, Role.ACTOR_TRAIN)),
            discard=partial(
                self._spawn, lambda: self._trainer.accumulate(TrainBatch(()), self.version + 1, ())
            ),
            times=self._times,
            stalled=partial(self.driver.stop, EndReason.STALLED),
        )

    def _spawn(self, work: Callable[[], Awaitable[None]], then: Then) -> None:
        async def run() -> None:
            await work()
            then()

        if self._client.is_admitted:
            self._client.spawn(run())

    def _ports(self) -> Ports:
        ports = super()._ports()
        gate = StreamingGate(ports.trainer, self._protocol, self.driver.emit, self.clock.now_s)
        return replace(ports, trainer=gate)

    async def _before_step(self) -> None:
        if self._evaluator:
            await self._evaluator.wait()  # Otherwise this step would preempt the evaluation's engines.
        granted = asyncio.Event()
        self._protocol.acquire(granted.set)
        await granted.wait()

    async def _after_step(self) -> None:
        noted = asyncio.Event()
        self._protocol.trained(self.version, noted.set)
        await noted.wait()  # The last checkpoint needs no GPU time.
        await super()._after_step()

    def _times(self, step: int) -> StepTimes:
        steps = self._client.steps
        if step not in steps:
            steps[step] = StepTimes(step, self._batch_size, demand_s=self._now())
        return steps[step]

    def _on_step(self, step: Step) -> None:
        super()._on_step(step)
        event = step.event
        if isinstance(event, ev.RunEnding):
            self._is_routing = False
            for closed in self._closing.values():
                closed.set()
        elif isinstance(event, ev.ReplicaStopped) and (closed := self._closing.pop(event.replica_id, None)):
            closed.set()
        self._protocol.follow(step)

    async def _report_loads(self) -> None:
        while True:
            await asyncio.sleep(self._plan.config.metrics_period_s)
            self._protocol.report_loads()
