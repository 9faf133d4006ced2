"""The shared GPU pool's controller, and the policy that decides when to call the allocator.

The caller runs this loop:

    step = fleet.handle(now, event)
    for command in step.commands: send(command.pipeline_id, command)
    wake_me_at(step.look_again_s)      # and then handle(now, Tick())

An invalid request sets `step.refused` and changes nothing. A pipeline that fails or responds too late is
stopped, and its GPUs stay unavailable until it has exited. With `FleetConfig.strict`, all other pipelines are
stopped too. A pipeline that is silent for `FleetConfig.lease_s` is also stopped.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final, Protocol

from libra.core.errors import UserError
from libra.core.ranges import not_negative, positive
from libra.core.value import value
from libra.fleet import events as ev
from libra.fleet.demand import DEMAND_UNIT, Demand
from libra.fleet.events import Command, StopPipeline
from libra.fleet.fair_shares import Rates
from libra.fleet.ledger import Commands, Ledger, Pipeline
from libra.fleet.pipeline import PipelineSpec, gpu_ids
from libra.fleet.view import NO_CHANGE, Allocator, FleetPlan, FleetView, GangState, rank_gpus

PEER_FAILED: Final = "strict: "
"""The prefix of a `StopPipeline` reason if another pipeline's failure caused the stop."""


@dataclass(frozen=True, slots=True)
class FleetConfig:
    """Timeouts and failure handling for the controller of a shared GPU pool.

    Attributes:
        lease_s: How long a pipeline may be silent before it is closed, or 0 for no limit.
        move_timeout_s: The time limit for a rollout replica to wake or go to sleep.
        strict: Whether one pipeline's failure stops all pipelines.
        debug: Whether to verify the GPU accounting after every event.
    """

    lease_s: float = 0.0
    move_timeout_s: float = 180.0
    strict: bool = False
    debug: bool = False

    def __post_init__(self) -> None:
        not_negative(self, "lease_s")
        positive(self, "move_timeout_s")


class FleetPolicy(Protocol):
    """A scheduling policy for a shared GPU pool, which responds to events with changes in GPU allocation."""

    def on_event(self, now: float, event: ev.FleetEvent, view: FleetView) -> Iterable[FleetPlan]:
        """Return the changes in GPU allocation to make in response to `event`."""
        ...


@value
class FleetStep:
    """The result of handling one GPU pool event: the allocation changes made and the commands to execute.

    Attributes:
        seq: The event's sequence number.
        refused: Why the event was rejected, or empty.
        look_again_s: The time by which the caller must send a `Tick` (timer event), or infinity.
    """

    seq: int
    now_s: float
    event: ev.FleetEvent
    plans: tuple[FleetPlan, ...]
    commands: tuple[Command, ...]
    refused: str
    look_again_s: float


class FleetController:
    """The controller of a shared GPU pool, which turns events from pipelines into commands, one at a time."""

    def __init__(self, num_gpus: int, policy: FleetPolicy, config: FleetConfig | None = None) -> None:
        self._config = config or FleetConfig()
        self._policy = policy
        self._ledger = Ledger(num_gpus, self._config.move_timeout_s)
        self._registered: dict[str, Pipeline] = {}
        self._seq = 0
        self._asked_to_look_s = inf

    @property
    def view(self) -> FleetView:
        """A read-only view of the pool's state, for drivers, metrics and tests."""
        return self._ledger

    @property
    def changed_rates(self) -> Mapping[str, Rates]:
        """The actual and fair-share GPU counts that the last event changed, by pipeline, for metrics."""
        return self._ledger.deficits.rates.changed

    def handle(self, now: float, event: ev.FleetEvent) -> FleetStep:
        """Apply an event at `now` seconds, call the policy and return the resulting commands.

        Raises:
            PlanRefused: If the allocator returns an invalid plan, which is a bug.
        """
        ledger = self._ledger
        assert now >= ledger.now_s, f"{event} at {now} comes before {ledger.now_s}"
        ledger.now_s = now
        refused = ""
        commands: Commands = []
        plans: list[FleetPlan] = []
        keeps_revision = self._keeps_revision(event)
        try:
            commands = self._apply_event(event)
        except UserError as error:
            refused = str(error)
        else:
            commands += ledger.keep_promises()
            ledger.news += type(event) not in ev.QUIET and type(event) not in ev.ANSWERS
            ledger.revision += not keeps_revision
            self._asked_to_look_s = inf
            for plan in self._policy.on_event(now, event, ledger):
                self._asked_to_look_s = min(self._asked_to_look_s, plan.look_again_s)
                if plan:
                    commands += ledger.apply(plan)
                    plans.append(plan)
        ledger.deficits.observe(now, event, commands)
        if self._config.debug:
            ledger.recount()
        seq, self._seq = self._seq, self._seq + 1
        return FleetStep(seq, now, event, tuple(plans), tuple(commands), refused, self._next_tick_s())

    def _apply_event(self, event: ev.FleetEvent) -> Commands:  # noqa: C901 - one case a type
        """Apply an event to the pool's state. An invalid request raises `UserError` and changes nothing."""
        ledger = self._ledger
        match event:
            case ev.RankAwake():
                if ledger.rank_awake(event):
                    self._mark_seen(event.pipeline_id)
            case ev.RankAsleep():
                if ledger.rank_asleep(event):
                    self._mark_seen(event.pipeline_id)
            case ev.ProgressReported():
                demand = self._demand_of(event)
                demand.report(event.rollout_id, event.completed, event.target)
                self._mark_seen(event.pipeline_id)
            case ev.Heartbeat():
                self._mark_seen(event.pipeline_id)
            case ev.RanksSampled():
                ranks = self._mark_seen(event.pipeline_id).ranks
                for rank, inflight_tokens in zip(ranks, event.inflight_tokens, strict=False):
                    rank.inflight_tokens = inflight_tokens
            case ev.DemandOpened():
                demand = self._demand_of(event)
                demand.open(event.rollout_id, event.target, event.gpu_s_each)
                self._mark_seen(event.pipeline_id)
            case ev.DemandClosed():
                self._mark_seen(event.pipeline_id).demand.close(event.rollout_id)
                self._mark_seen(event.pipeline_id)
            case ev.DemandPaused():
                self._mark_seen(event.pipeline_id).demand.pause(event.is_paused)
                self._mark_seen(event.pipeline_id)
            case ev.GpusRequested():
                commands = ledger.request(event)
                self._mark_seen(event.pipeline_id)
                return commands
            case ev.GpusReleased():
                commands = ledger.release(event)
                self._mark_seen(event.pipeline_id)
                return commands
            case ev.RequestCancelled():
                ledger.cancel(event.pipeline_id, event.role)
            case ev.PipelineRegistered():
                self._register(event.spec)
            case ev.PipelineAdmitted():
                self._admit(event.pipeline_id)
            case ev.PipelineClosed():
                return self._stop(event.pipeline_id, event.reason)
            case ev.PipelineFailed():
                return self._fail(event.pipeline_id, event.reason)
            case ev.PipelineStopped():
                ledger.left(event.pipeline_id)
            case ev.Tick():
                return self._handle_timeouts()
        return []

    def _keeps_revision(self, event: ev.FleetEvent) -> bool:
        """Return whether an event, not yet applied, is too minor to justify a new allocation decision.

        Such events, like most progress reports, leave the change counter `FleetView.revision` as it is.
        """
        if isinstance(event, ev.RankAsleep):
            # If all of the rank's GPUs are promised to others, no further rank can wake on them.
            return not rank_gpus(self._ledger, event.pipeline_id, event.rank) & ~self._ledger.promised
        if not isinstance(event, ev.ProgressReported):
            return type(event) in ev.QUIET
        pipeline = self._ledger.pipelines.get(event.pipeline_id)
        if pipeline is None or event.rollout_id > pipeline.demand.rollout_id:
            return False
        to_come = event.target - max(event.completed, pipeline.demand.completed)
        return min(to_come, pipeline.demand.remaining) > len(pipeline.ranks) - pipeline.asleep.bit_count()

    # Pipelines

    def _register(self, spec: PipelineSpec) -> None:
        name = spec.pipeline_id
        known = self._registered.get(name) or self._ledger.pipelines.get(name)
        if known is not None and known.spec != spec:
            raise UserError(f"register {name}: it is registered with other GPUs already; close it first")
        if name in self._ledger.leaving:
            raise UserError(f"register {name}: the pipeline of that name has not stopped yet")
        outside = gpu_ids(spec.all_gpus & ~self._ledger.all_gpus)
        if outside:
            raise UserError(f"register {name}: the pool has no GPU {outside[0]}")
        if known is None:
            self._registered[name] = Pipeline.of(spec, self._ledger.now_s)

    def _admit(self, name: str) -> None:
        if name in self._ledger.pipelines:
            return
        pipeline = self._registered.pop(name, None)
        if pipeline is None:
            raise UserError(f"admit {name}: no pipeline of that name is registered")
        pipeline.seen_s = self._ledger.now_s
        self._ledger.pipelines[name] = pipeline

    def _stop(self, name: str, reason: str) -> Commands:
        if name in self._ledger.pipelines:
            self._ledger.leave(name)
            return [StopPipeline(name, reason)]
        if self._registered.pop(name, None) is None and name not in self._ledger.leaving:
            raise UserError(f"close {name}: there is no pipeline of that name")
        return []

    def _fail(self, name: str, reason: str) -> Commands:
        commands = self._stop(name, reason)
        self._ledger.quarantine(name)
        if self._config.strict and commands:
            for other in list(self._ledger.pipelines):
                commands += self._stop(other, f"{PEER_FAILED}{name} failed: {reason}")
        return commands

    def _mark_seen(self, name: str) -> Pipeline:
        pipeline = self._ledger.pipelines.get(name)
        if pipeline is None:
            raise UserError(f"{name}: no pipeline of that name is admitted")
        pipeline.seen_s = self._ledger.now_s
        pipeline.note_service(self._ledger.now_s)
        return pipeline

    def _demand_of(self, event: ev.DemandOpened | ev.ProgressReported) -> Demand:
        if event.unit != DEMAND_UNIT:
            raise UserError(f"demand of {event.pipeline_id}: counted in {event.unit}; give {DEMAND_UNIT}")
        if event.target <= 0:
            raise UserError(f"demand of {event.pipeline_id}: target {event.target} must be above 0")
        return self._mark_seen(event.pipeline_id).demand

    # Time

    def _handle_timeouts(self) -> Commands:
        ledger = self._ledger
        commands: Commands = []
        for name, rank in list(ledger.overdue()):
            commands += self._fail(
                name, f"rank {rank} has not answered for {self._config.move_timeout_s:g} s"
            )
        if self._config.lease_s:
            for name, pipeline in list(ledger.pipelines.items()):
                if pipeline.seen_s + self._config.lease_s <= ledger.now_s:
                    commands += self._stop(name, f"silent for {self._config.lease_s:g} s")
                    ledger.quarantine(name)
        return commands

    def _next_tick_s(self) -> float:
        lease_s = self._config.lease_s
        pipelines = self._ledger.pipelines.values()
        expiry_s = min([pipeline.seen_s for pipeline in pipelines], default=inf) + lease_s if lease_s else inf
        return min(self._asked_to_look_s, self._ledger.next_deadline_s, expiry_s)


SETTLE_S: Final = 1.0
"""The window in which replica wake-ups are batched into one allocator call. It suits replicas that take at least
ten times as long to wake.
"""


class Allocation:
    """A GPU pool policy that calls an allocator, skipping events that cannot change its decision.

    An allocator can set `minds_progress = False` to be called even less:

    - Routine progress reports, which are most events, are skipped (see `FleetView.revision`).
    - Replica wake-ups are batched for `SETTLE_S`, unless a request is waiting for the replica's GPUs.

    A timer that the allocator requests (`look_again_s`) stays in effect until its next call.
    """

    def __init__(self, allocator: Allocator) -> None:
        self._allocator = allocator
        self._minds_progress = bool(getattr(allocator, "minds_progress", True))
        self._revision = -1
        self._pause = NO_CHANGE

    def on_event(self, now: float, event: ev.FleetEvent, view: FleetView) -> Iterable[FleetPlan]:
        """Return a single plan: the allocator's decision, or an empty plan if the call is skipped."""
        is_quiet = type(event) in ev.QUIET or (not self._minds_progress and view.revision == self._revision)
        if now < self._pause.look_again_s:
            if is_quiet:
                return (self._pause,)
            if (
                isinstance(event, ev.RankAwake)
                and not self._minds_progress
                and not _blocks_request(event, view)
            ):
                self._pause = FleetPlan(look_again_s=min(self._pause.look_again_s, now + SETTLE_S))
                return (self._pause,)
        plan = self._allocator.decide(view)
        self._revision, self._pause = view.revision, FleetPlan(look_again_s=plan.look_again_s)
        return (plan,)


def _blocks_request(event: ev.RankAwake, view: FleetView) -> bool:
    """Return whether a GPU request is waiting for the GPUs of the replica that just woke.

    A waking replica cannot be put to sleep, so the request could not be served earlier.
    """
    gpus = rank_gpus(view, event.pipeline_id, event.rank)
    return any(gang.state is GangState.WAITING for gang in view.gangs.values() if gang.gpus & gpus)
