"""The runner that connects one pipeline's loops to its simulated backend and the shared GPU pool.

The loops, from `libra.fleet.pipeline_loops`, build the pipeline, run rollout and training concurrently, and then
leave the pool. Any exception is reported to the pool as a pipeline failure, and the pool deals with the GPUs.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TypeAlias

from libra.fleet import events as ev
from libra.fleet.events import GrantGpus
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import PipelineSpec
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
from libra.record.fleet_runs.outcome import Standing, StepTimes
from sim.fleet.pipeline_model import PipelineModel

Emit: TypeAlias = Callable[[ev.FleetEvent, Ended | None], None]
"""A function that sends an event to the GPU pool. The callback receives the rejection error, or None."""


_ENDS = {Work.ROLLOUT: "rolled_out_s", Work.TRAIN: "trained_s", Work.PUBLISH: "published_s"}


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
        self._is_stopped = False

    @property
    def name(self) -> str:
        """The pipeline's id."""
        return self.spec.pipeline_id

    @property
    def is_live(self) -> bool:
        """Whether the pipeline has been neither stopped nor abandoned."""
        return not self._is_stopped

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
            if self._is_stopped:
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
        self.give_up()
        for rank in range(len(self.spec.rollout.ranks)):
            self.model.sleep(rank, lambda _: None)

    def give_up(self) -> None:
        """Cancel the pipeline's loops, and ignore any further operations that they yield."""
        self._is_stopped = True
        for running in self._loops:
            running.cancel()

    # Operations from the loops

    def _perform(self, operation: Operation, ended: Ended) -> None:
        if self._is_stopped:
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
