"""The event loop that connects simulated pipelines to the `FleetController` of their shared GPU pool.

event -> controller.handle -> observers -> commands -> pipelines -> (later) event

Events are handled to completion in the order sent, so the pipelines, allocator and seed fully determine a
run.

With fluid rollouts, `PipelineRunner` connects a pipeline's loops to its backend and the pool. The loops, from
`libra.fleet.pipeline_loops`, build the pipeline, run rollout and training concurrently, and then leave the pool. Any
exception is reported to the pool as a pipeline failure, and the pool deals with the GPUs.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final, TypeAlias

from libra.core.errors import PolicyError, UserError
from libra.core.ids import EndReason
from libra.fleet import events as ev
from libra.fleet.controller import FleetController, FleetStep
from libra.fleet.events import Command, GrantGpus, SleepRank, StopPipeline, WakeRank
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import PipelineSpec, gpu_ids
from libra.fleet.pipeline_loops import (
    Do,
    Ended,
    Get,
    LoopConfig,
    Member,
    Operation,
    Running,
    Tell,
    Until,
    Work,
)
from libra.fleet.progress import NUM_BUCKETS
from libra.record.fleet_runs.metrics import Standing, StepTimes
from libra.record.fleet_runs.timeline import Timeline
from sim.backend.driver import rare_collections
from sim.backend.event_loop import watch_time
from sim.engine.clock import Clock, to_seconds, to_ticks
from sim.fleet.config import FleetSimConfig
from sim.fleet.pipeline import PipelinePlan, PooledPipeline
from sim.fleet.pipeline_model import FaultyModel, PipelineModel

Emit: TypeAlias = Callable[[ev.FleetEvent, Ended | None], None]
"""A function that sends an event to the GPU pool. The callback receives the rejection error, or None."""


_ENDS = {Work.ROLLOUT: "rolled_out_s", Work.TRAIN: "trained_s", Work.PUBLISH: "published_s"}

_STALL_S: Final = 3600.0
"""The time with nothing but polls and timer ticks after which a run counts as stalled."""

MAX_EVENTS_AT_ONCE: Final = 100_000
"""The number of events at one simulated instant beyond which the allocator is assumed to be looping."""


class PipelineRunner:
    """A runner that executes one pipeline's rollout and training loops on a simulated shared GPU pool.

    Args:
        model: The simulated backend that performs the work.
        now_s: Reads the clock.
        holds_s: How long each role is expected to hold its GPUs, during startup and afterwards. The pool uses
            this to predict when waiting requests can start.
    """

    def __init__(
        self,
        spec: PipelineSpec,
        loop: LoopConfig,
        model: PipelineModel,
        emit: Emit,
        now_s: Callable[[], float],
        holds_s: Mapping[tuple[Role, Priority], float],
    ) -> None:
        self.spec = spec
        self.model = model
        self.standing = Standing.BUILDING
        self.reason = ""
        self.rollouts: list[int] = []
        """The ids of the running rollouts, in starting order."""
        self.demand: tuple[int, int] = (-1, 0)
        """The rollout id and trajectory target last sent to the pool. The target covers all running rollouts."""
        self.steps: dict[int, StepTimes] = {}
        self.has_left = False
        self._member = Member(spec.pipeline_id, loop)
        self._emit = emit
        self._now_s = now_s
        self._holds_s = holds_s
        self._loops: list[Running] = []
        self._waiting: dict[Role, Ended] = {}
        self._until: list[tuple[Callable[[], bool], Ended]] = []
        self.is_live = True
        """Whether the pipeline has been neither stopped nor abandoned."""

    @property
    def name(self) -> str:
        """The pipeline's id."""
        return self.spec.pipeline_id

    @property
    def num_trained(self) -> int:
        """The number of completed train steps."""
        return self._member.num_trained

    def start(self) -> None:
        """Join the GPU pool, build the pipeline and then start its loops."""
        self._emit(ev.PipelineRegistered(self.spec), None)
        self._emit(ev.PipelineAdmitted(self.name), None)
        self._run(self._member.initialize_pipeline(), self._built)

    def _run(self, steps: object, then: Callable[[], None]) -> None:
        def ended(error: BaseException | None) -> None:
            if not self.is_live:
                return
            if error is not None:
                self.standing, self.reason = Standing.FAILED, str(error) or type(error).__name__
                self._emit(ev.PipelineFailed(self.name, self.reason), None)
            else:
                then()
                self._resume_ready()

        running = Running(steps, self._perform, ended)  # type: ignore[arg-type]
        self._loops.append(running)
        running.start()

    def _built(self) -> None:
        self.standing = Standing.RUNNING
        for _ in range(self._member.num_at_once):
            self._run(self._member.rollouts(), self._loop_ended)
        self._run(self._member.training(), self._loop_ended)

    def _loop_ended(self) -> None:
        if all(running.is_done for running in self._loops):
            self.standing = Standing.FINISHED
            self._run(self._member.shutdown_hard("finished"), lambda: None)

    # Commands from the pool

    def granted(self, command: GrantGpus) -> None:
        """Resume the loop that is waiting for the granted GPUs, if any."""
        ended = self._waiting.pop(command.role, None)
        if ended is None:
            return  # A repeated grant, or no loop is waiting any more.
        if command.role is Role.ACTOR_TRAIN and self.standing is Standing.RUNNING:
            self._step(self.num_trained).granted_s = self._now_s()
        ended(None)

    def stop(self, reason: str) -> None:
        """Cancel the pipeline's loops and put its replicas to sleep, marking it as failed unless it has ended."""
        if self.standing not in (Standing.FINISHED, Standing.FAILED):
            self.standing, self.reason = Standing.FAILED, reason
        self.fail_run()
        for rank in range(len(self.spec.rollout.ranks)):
            self.model.sleep(rank, lambda _: None)

    def fail_run(self) -> None:
        """Cancel the pipeline's loops, and ignore any further operations that they yield."""
        self.is_live = False
        for running in self._loops:
            running.cancel()

    # Operations from the loops

    def _perform(self, operation: Operation, ended: Ended) -> None:
        if not self.is_live:
            return ended(None)
        match operation:
            case Do():
                self._do(operation, ended)
            case Get():
                self._request_gpus(operation.request, ended)
            case Tell():
                self._send(operation.event, ended)
            case Until():
                self._until.append((operation.condition, ended))
        self._resume_ready()

    def _resume_ready(self) -> None:
        """Resume each waiting loop whose condition has become true."""
        while ready := next((waiting for waiting in self._until if waiting[0]()), None):
            self._until.remove(ready)
            ready[1](None)

    def _do(self, operation: Do, ended: Ended) -> None:
        work, step = operation.work, operation.step
        if work is Work.DISPATCH:
            self.rollouts.append(step)

        def done(error: BaseException | None) -> None:
            if work is Work.ROLLOUT:
                self.rollouts.remove(step)
            if error is None and step >= 0 and work in _ENDS:
                setattr(self._step(step), _ENDS[work], self._now_s())
            ended(error)

        self.model.perform(work, step, done)

    def _request_gpus(self, request: ev.GpusRequested, ended: Ended) -> None:
        def answered(error: BaseException | None) -> None:
            if error is not None:
                self._waiting.pop(request.role, None)
                ended(error)

        if request.role is Role.ACTOR_TRAIN and self.standing is Standing.RUNNING:
            self._step(self.num_trained).asked_s = self._now_s()
        self._waiting[request.role] = ended
        expected_s = self._holds_s.get((request.role, request.priority), request.expected_s)
        self._emit(replace(request, expected_s=expected_s), answered)

    def _send(self, event: ev.FleetEvent, ended: Ended) -> None:
        if isinstance(event, ev.DemandOpened):
            self._step(event.rollout_id).demand_s = self._now_s()
            self.demand = event.rollout_id, event.target
        elif isinstance(event, ev.GpusReleased) and self.standing is Standing.RUNNING:
            self._step(self.num_trained).ended_s = self._now_s()
        self._emit(event, ended)

    def _step(self, step: int) -> StepTimes:
        known = self.steps.get(step)
        if known is None:
            known = self.steps[step] = StepTimes(step, self._member.config.trajectories)
        return known

    # Diagnostics

    def waits_for(self) -> str:
        """Describe what each of the pipeline's loops is doing or waiting for."""
        return " and ".join(
            _describe(running.operation) for running in self._loops if running.operation is not None
        )


def _describe(operation: Operation) -> str:
    match operation:
        case Get():
            return f"waits for the GPUs of {operation.request.role}"
        case Do(work=work, step=step):
            return f"is at {work} {step}" if step >= 0 else f"is at {work}"
        case Tell():
            return f"tells {type(operation.event).__name__}"
        case Until():
            return "waits for its other loop"


@dataclass(frozen=True, slots=True)
class FluidPipeline:
    """The inputs for simulating a pipeline whose rollouts are modelled as a rate, under a fixed training loop.

    Attributes:
        make_model: Creates its simulated backend on the shared clock.
        holds_s: The expected duration of its GPU requests, by role and priority.
    """

    spec: PipelineSpec
    loop: LoopConfig
    make_model: Callable[[Clock], PipelineModel]
    holds_s: Mapping[tuple[Role, Priority], float] = field(default_factory=dict[tuple[Role, Priority], float])


Guest: TypeAlias = FluidPipeline | PipelinePlan
"""The description of one pipeline to run in a fleet simulation."""


class FleetDriver:
    """The event loop of one simulation of pipelines that share a GPU pool.

    Args:
        observe: Called with each controller step, after the ledger has applied it.
    """

    def __init__(
        self,
        controller: FleetController,
        guests: Sequence[Guest],
        config: FleetSimConfig | None = None,
        observe: Callable[[FleetStep], None] = lambda step: None,
        on_progress: Callable[[float], None] = lambda now_s: None,
    ) -> None:
        self.clock = Clock()
        self.config = config or FleetSimConfig()
        self.controller = controller
        self._observe = observe
        self._on_progress = on_progress
        self._inbox: deque[tuple[ev.FleetEvent, Ended | None]] = deque()
        self._is_handling = False
        self._num_at_once = 0
        self._now_s = -1.0
        self._look_again_s = self._tick_s = inf
        self._num_ticks = 0  # Ticks pending on the clock.
        self._moved_s = 0.0  # When the clock last had work other than polls and ticks.
        self._end_reason: EndReason | None = None
        self._defect: Exception | None = None
        self.left: tuple[str, ...] = ()
        """After an unfinished run, a line for each remaining pipeline that says what it was waiting for."""
        self._timeline: Timeline | None = None  # Needed only by `PooledPipeline`.
        self.runners = {guest.spec.pipeline_id: self._make_runner(guest) for guest in guests}
        self._buckets: dict[str, tuple[int, int]] = dict.fromkeys(self.runners, (-1, 0))

    def _make_runner(self, guest: Guest) -> PipelineRunner | PooledPipeline:
        if isinstance(guest, FluidPipeline):
            model = guest.make_model(self.clock)
            return PipelineRunner(guest.spec, guest.loop, model, self.emit, self.now_s, guest.holds_s)
        self._timeline = self._timeline or Timeline(self.controller.view)
        return PooledPipeline(guest, self.clock, self.emit, self._timeline)

    def now_s(self) -> float:
        """Return the simulated seconds since the start."""
        return to_seconds(self.clock.now)

    def run(self) -> EndReason:
        """Simulate until all pipelines end, the run stalls or the time limit is reached, and return which."""
        with rare_collections():
            for runner in self.runners.values():
                runner.start()
            watch_time(
                self.clock,
                self.config.max_sim_s,
                lambda: sum(runner.num_trained for runner in self.runners.values()),
                lambda: self._end(EndReason.TIME_LIMIT),
            )
            self.clock.call_later(to_ticks(self.config.poll_s), self._poll)
            self._check_end()
            if self._end_reason is None:
                self.clock.run()
        if self._defect is not None:
            raise self._defect
        assert self._end_reason is not None  # The time limit always sets a reason.
        if self._end_reason is not EndReason.COMPLETED:
            self.left = tuple(self._describe_unfinished())
        return self._end_reason

    def close(self) -> None:
        """Abandon all pipelines that are still running."""
        for runner in self.runners.values():
            runner.fail_run()

    # Events

    def emit(self, event: ev.FleetEvent, ended: Ended | None = None) -> None:
        """Send an event to the pool's controller, which handles events in order.

        Args:
            ended: Called with None if the event is accepted, or with the error if it is rejected.
        """
        if not self.config.signals_demand and self._announces_demand(event):
            return None if ended is None else ended(None)
        self._inbox.append((event, ended))
        if self._is_handling:
            return
        self._is_handling = True
        now_s = self.now_s()
        if now_s != self._now_s:
            self._now_s, self._num_at_once = now_s, 0
        try:
            while self._inbox:
                self._handle(now_s, *self._inbox.popleft())
        except Exception as error:
            # Do not propagate: the caller is a pipeline, which would mistake the error for a reply and fail.
            self._defect = self._defect or error
            self._inbox.clear()
            self._end(EndReason.FAILED)
        self._is_handling = False
        self._set_tick()

    def _announces_demand(self, event: ev.FleetEvent) -> bool:
        """Return whether an event gives the pool advance notice of a rollout, before any trajectory finishes.

        Opening a pipeline's first rollout does not count.
        """
        if isinstance(event, ev.DemandOpened):
            return event.rollout_id > min(self.runners[event.pipeline_id].steps, default=0)
        return isinstance(event, ev.ProgressReported) and not event.completed

    def _handle(self, now_s: float, event: ev.FleetEvent, ended: Ended | None) -> None:
        self._num_at_once += 1
        if self._num_at_once > MAX_EVENTS_AT_ONCE:
            raise PolicyError(
                f"{MAX_EVENTS_AT_ONCE:,} events of the pool at t={now_s:.6g} s without time passing, the next "
                f"{event}: the allocator keeps reversing its decisions"
            )
        step = self.controller.handle(now_s, event)
        self._observe(step)
        if self._timeline is not None:
            self._timeline.observe(step)
        self._look_again_s = step.look_again_s
        for command in step.commands:
            self._obey(command)
        if isinstance(event, ev.PipelineStopped):
            self.runners[event.pipeline_id].has_left = True
            self._check_end()
        if ended is not None:
            ended(UserError(step.refused) if step.refused else None)

    def _obey(self, command: Command) -> None:
        name = command.pipeline_id
        runner = self.runners[name]
        ranks = runner.model if isinstance(runner, PipelineRunner) else runner
        match command:
            case GrantGpus():
                runner.granted(command)
            case SleepRank(rank=rank, epoch=epoch):
                ranks.sleep(rank, self._ack_callback(name, ev.RankAsleep(name, rank, epoch)))
            case WakeRank(rank=rank, epoch=epoch):
                ranks.wake(rank, self._ack_callback(name, ev.RankAwake(name, rank, epoch)))
            case StopPipeline(reason=reason):
                runner.stop(reason)
                self.clock.call_later(
                    to_ticks(self.config.stop_s), lambda: self.emit(ev.PipelineStopped(name))
                )

    def _ack_callback(self, name: str, event: ev.FleetEvent) -> Ended:
        def ended(error: BaseException | None) -> None:
            if self.runners[name].is_live:
                self.emit(event if error is None else ev.PipelineFailed(name, str(error)))

        return ended

    # Timers

    def _set_tick(self) -> None:
        """Schedule a timer event for the time at which the controller last asked to be called again."""
        if self._look_again_s >= self._tick_s or self._end_reason is not None:
            return
        at_t = to_ticks(self._look_again_s)
        if to_seconds(at_t) < self._look_again_s:
            at_t += 1
        self._tick_s = self._look_again_s
        self._num_ticks += 1
        self.clock.call_later(max(1, at_t - self.clock.now), self._tick)

    def _tick(self) -> None:
        self._num_ticks -= 1
        if self.now_s() < self._tick_s:
            return  # An earlier tick superseded this one, and the next is due later.
        self._tick_s = inf
        if self.now_s() >= self._look_again_s:
            self.emit(ev.Tick())
        else:
            self._set_tick()

    def _poll(self) -> None:
        """Report each pipeline's progress and load to the pool, and end the run if it has stalled."""
        for name, runner in self.runners.items():
            if isinstance(runner, PooledPipeline):
                runner.report()
            elif runner.is_live and not (isinstance(runner.model, FaultyModel) and runner.model.is_silent):
                self._report_progress(name, runner)
                self.emit(ev.RanksSampled(name, runner.model.inflight_tokens()))
        self._on_progress(self.now_s())
        if self.clock.num_pending > self._num_ticks + 1:  # The extra one is the time limit.
            self._moved_s = self.now_s()
        elif self._look_again_s == inf or self.now_s() - self._moved_s > _STALL_S:
            return self._end(EndReason.STALLED)
        self.clock.call_later(to_ticks(self.config.poll_s), self._poll)

    def _report_progress(self, name: str, runner: PipelineRunner) -> None:
        if not runner.rollouts:
            return
        rollout_id, target = runner.demand
        num_running = sum(runner.steps[each].num_trajectories for each in runner.rollouts)
        completed = target - (num_running - runner.model.completed())
        bucket = (rollout_id, NUM_BUCKETS * completed // target)
        if bucket != self._buckets[name] and (completed or self.config.signals_demand):
            self._buckets[name] = bucket
            self.emit(ev.ProgressReported(name, rollout_id, completed, target))

    # Termination

    def _check_end(self) -> None:
        if all(runner.has_left for runner in self.runners.values()):
            self._end(EndReason.COMPLETED)

    def _end(self, reason: EndReason) -> None:
        if self._end_reason is None:
            self._end_reason = reason
            self.clock.halt()

    def _describe_unfinished(self) -> list[str]:
        view = self.controller.view
        lines: list[str] = []
        for name, runner in self.runners.items():
            if runner.has_left:
                continue
            line = f"{name} {runner.waits_for()}"
            has_work = runner.rollouts if isinstance(runner, PipelineRunner) else runner.view.num_active
            if has_work and name in view.pipelines and not view.pipelines[name].active:
                demand = "open" if view.pipelines[name].demand.is_open else "not known to the pool"
                line += f", with no engine awake and demand {demand}"
            lines.append(line)
        free = len(gpu_ids(view.free))
        return [*lines, f"{free} of {len(gpu_ids(view.all_gpus))} GPUs are free"]
