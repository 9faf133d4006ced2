"""One attempt of a pipeline: an ordinary real run that holds GPUs only when the pool grants them.

    start   trainer's GPUs -> trainer up -> release; engines' GPUs -> engines up -> all asleep -> release
    step    trainer's GPUs -> train -> publish -> sync the engines that are awake -> release
    sleep   close routing -> abort turns -> free the memory          wake   load the newest weights -> open routing

Its own controller still decides when to train, and where turns go among the engines that are awake.
"""

import asyncio
from math import isnan
from typing import Any, Final, TextIO, cast

from executor.fleet.client import Move, PoolClient
from executor.fleet.demand import DemandReporter
from executor.fleet.engines import PooledEngines
from executor.results.evaluation import Evaluator
from executor.runtime.assembly import Host, Outcome, RealWorld
from executor.store.checkpoints import Progress
from libra.core import events as ev
from libra.core.ids import EndReason, ReplicaId, WeightVersion
from libra.core.step import Step
from libra.fleet.demand import ToolWaits
from libra.fleet.events import DemandPaused, RanksSampled
from libra.fleet.names import Priority, Role
from libra.fleet_runs.outcome import Standing, StepTimes

_EVALUATION_TRIES: Final = 3


class PooledWorld(RealWorld):
    """The other arguments are those of `RealWorld`. Its trainer was started on GPUs that `client` holds."""

    engines_type = PooledEngines

    def __init__(self, client: PoolClient, out: TextIO, *arguments: Any, **named: Any) -> None:
        self.status_out = out
        super().__init__(*arguments, **named)
        self._client, self._now = client, client.pool.clock.now_s
        self._engines = cast(PooledEngines, self.engines)
        self._engines.on_lost = client.abort
        experiment = self._plan.resolved.experiment
        self._total_steps, self._batch_size = experiment.total_steps, experiment.batch_size
        self._demand = DemandReporter(client.spec, self._batch_size, client.tell, client.serving_gpu_s)
        after_s, later = client.pool.config.yield_after_s, asyncio.get_running_loop().call_later
        self._tool_waits = None if after_s is None else ToolWaits(after_s, later, self._pause_demand)
        self._closing: dict[ReplicaId, asyncio.Event] = {}  # set when the controller has closed its routing
        self._is_routing = False
        self._awake: set[ReplicaId] = set()
        self._woke = asyncio.Event()
        self._awaits_sync = False  # a step is trained, and its GPUs are still held
        self._released = asyncio.Event()
        self._released.set()
        client.steps = {step: times for step, times in client.steps.items() if step < self.version}

    # -- start and end ------------------------------------------------------------------------------------

    async def start(self, start_version: int) -> None:
        """Bring trainer and engines up, one after the other, and leave them idle. Raises UserError."""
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
        """See `RealWorld`. The pool hears of the end before any process is stopped."""
        self._is_routing = True
        if self._client.is_admitted:
            self._client.standing = Standing.RUNNING
            self._client.spawn(self._report_loads())
        outcome = await super().run(host, version)
        stalled = "it stalled" if outcome.reason is EndReason.STALLED else None
        self._client.leave(None if outcome.reason is EndReason.INTERRUPTED else outcome.error or stalled)
        return outcome

    def abort(self, error: BaseException) -> None:
        """See `Attempt`."""
        self.driver.fail(error)

    async def _evaluate_last(self, evaluator: Evaluator, version: int) -> bool:
        """It needs an engine, which another pipeline's trainer may take away again."""
        self._demand.open(self._batch_size)
        for _ in range(_EVALUATION_TRIES):
            while not self._awake:
                self._woke.clear()
                await self._woke.wait()
            if await super()._evaluate_last(evaluator, version):
                return True
        return False

    # -- the pool's commands ------------------------------------------------------------------------------

    async def put_to_sleep(self, replica_id: ReplicaId, move: Move) -> None:
        """See `Attempt`."""
        config = self._client.pool.config
        self._awake.discard(replica_id)
        self._engines.close_routing(replica_id)
        if self._is_routing:  # turns may be routed to it until the controller has handled that
            await self._closing.setdefault(replica_id, asyncio.Event()).wait()
        closed_s = self._now()
        await self._engines.empty(replica_id, config.drain_s, (config.move_timeout_s - config.drain_s) / 2)
        empty_s = self._now()
        await self._engines.free_memory(replica_id)
        move.drain_s, move.engine_s = empty_s - closed_s, self._now() - empty_s

    async def wake(self, replica_id: ReplicaId, move: Move) -> None:
        """See `Attempt`."""
        begin_s = self._now()
        await self._engines.serve_again(replica_id)
        move.engine_s = self._now() - begin_s
        self._awake.add(replica_id)
        self._woke.set()

    def _on_engine_event(self, event: ev.Event) -> None:
        if self._evaluator and self._is_routing and isinstance(event, ev.ReplicaReady):  # it woke
            self._evaluator.on_loaded(event.replica_id, event.weight_version)
        super()._on_engine_event(event)

    # -- train steps --------------------------------------------------------------------------------------

    async def _before_step(self) -> None:
        """Every step asks anew, so that a pipeline with many complete batches keeps no other waiting."""
        if self._evaluator:
            await self._evaluator.wait()  # or this step would take its engines
        times = self._times(self.version)
        times.rolled_out_s = self._now()
        await self._released.wait()
        self._released.clear()
        times.asked_s = self._now()
        await self._client.acquire(Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING)
        times.granted_s = self._now()

    async def _after_step(self, version: int, progress: Progress) -> None:
        self._times(version - 1).trained_s = self._now()
        if version == self._total_steps:  # nothing is published, and the last checkpoint needs no GPU time
            await self._release(version)
        await super()._after_step(version, progress)

    async def _release(self, version: int) -> None:
        times = self._times(version - 1)
        times.published_s = times.ended_s = self._now()  # a stop may cancel the release
        await self._client.release(Role.ACTOR_TRAIN)
        times.ended_s = self._now()
        self._released.set()

    def _times(self, step: int) -> StepTimes:
        times = self._client.steps.setdefault(step, StepTimes(step, self._batch_size))
        if isnan(times.demand_s):
            times.demand_s = self._now()
        return times

    def _on_step(self, step: Step) -> None:
        super()._on_step(step)
        event, view = step.event, self.controller.view
        if isinstance(event, ev.RunEnding):
            self._end_routing()
            return
        if isinstance(event, ev.ReplicaStopped) and (closed := self._closing.pop(event.replica_id, None)):
            closed.set()
        elif isinstance(event, ev.TrainStepFinished):
            self._awaits_sync = event.version < self._total_steps
        self._demand.follow(view, self._total_steps)  # before the release, so that engines wake with it
        if self._tool_waits is not None:
            self._tool_waits.follow(view)
        if self._demand.is_open:
            self._times(view.trainer.version)
        if self._awaits_sync and not (
            view.trainer.publishing or any(r.loading for r in view.replicas.values())
        ):
            self._awaits_sync = False
            self._client.spawn(self._release(view.trainer.version))

    def _pause_demand(self, is_paused: bool) -> None:
        if self._is_routing:
            self._client.tell(DemandPaused(self._client.name, is_paused))

    def _end_routing(self) -> None:
        self._is_routing = False
        self._demand.close()
        for closed in self._closing.values():
            closed.set()
        if self._awaits_sync:
            self._awaits_sync = False
            self._client.spawn(self._release(self.version))

    async def _report_loads(self) -> None:
        """What each replica would lose if it slept."""
        told: list[int] = []
        while True:
            await asyncio.sleep(self._plan.config.metrics_period_s)
            tokens = [0] * len(self._plan.replicas)
            for trajectory in self.controller.view.trajectories.values():
                if trajectory.replica_id in self._awake:
                    tokens[trajectory.replica_id] += trajectory.prompt_tokens
            if tokens != told:
                told = tokens
                self._client.tell(RanksSampled(self._client.name, tuple(tokens)))
