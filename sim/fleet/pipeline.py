"""Turn-level simulation of one pipeline on a shared GPU pool, with its own controller, engines and trainer.

This is the simulator's counterpart of `executor.fleet.backend`. Both use `libra.fleet.pool_client` to decide what
to send to the pool. The pool's commands run as clock callbacks, never in the middle of a controller step.

When the pool wakes replicas or puts them to sleep, these rules hold:

- A replica that goes to sleep aborts its turns, which keep their tokens.
- A replica wakes with the latest weights, even if they were published while it was waking.
- Every operation completes exactly once, unless the pipeline has stopped or has an injected fault.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from libra.core import events as run
from libra.core.actions import AccumulateGradients, StartTrainStep, Step
from libra.core.errors import UserError
from libra.core.ids import NO_ACTION, ActionId, EndReason, Place, ReplicaId, WeightVersion
from libra.core.ports import Emit, Ports
from libra.core.views import ClusterView
from libra.cost.training.shared_prompts import Group
from libra.fleet import events as ev
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import MoveCosts, PipelineSpec
from libra.fleet.pipeline_loops import Ended
from libra.fleet.pool_client import STALLED, GpuRequests, PoolPort, PoolProtocol, StreamingGate, Then
from libra.job.fleet import FleetSection
from libra.job.resolved import Resolved
from libra.record.fleet_runs.metrics import Standing, StepTimes
from libra.record.fleet_runs.timeline import Timeline
from sim.backend.config import sim_config
from sim.backend.driver import SimPlanner, SimulatedBackend
from sim.backend.engines import SimEngines
from sim.backend.environment import SimEnvironment
from sim.backend.episodes import Episode
from sim.backend.event_loop import EventLoop, SimClockPort
from sim.backend.faults import ReplicaFaults, ToolFaults
from sim.backend.foresight import EpisodeForesight
from sim.backend.plan import StepTimeModel, TrainerPlan, whole_step_s
from sim.backend.source import GroupPrompts, SimSource
from sim.backend.trainer import SimTrainer
from sim.engine.clock import Clock, to_seconds, to_ticks
from sim.fleet.pipeline_model import Breakage, Fault, work_times
from sim.runner.assembly import warm_history
from sim.runner.fitted_sizes import SizeWatch


@dataclass(frozen=True, slots=True)
class PipelinePlan:
    """The inputs for one simulation of a pipeline, including any fault to inject."""

    spec: PipelineSpec
    resolved: Resolved
    backend: SimulatedBackend
    fleet: FleetSection
    fault: Fault | None


class _PooledTrainer(SimTrainer):
    """A simulated trainer that computes only after `acquire` has obtained its GPUs from the pool.

    Args:
        alone: The timing model of the same trainer on GPUs of its own.
        park_s: The time to offload the trainer to host memory, added to the end of every step to free the
            GPUs.
    """

    def __init__(
        self,
        clock: Clock,
        alone: TrainerPlan,
        park_s: float,
        emit: Emit,
        acquire: Callable[[Then], None],
        prompts: GroupPrompts,
        view: ClusterView,
    ) -> None:
        def step_s(num_tokens: int, num_trajectories: int) -> float:
            return alone.step_s(num_tokens, num_trajectories) + park_s

        def of_lengths(lengths: Sequence[int]) -> float:
            return whole_step_s(alone.step_s, lengths) + park_s

        def part_s(trajectory_tokens: Sequence[int], num_ranks: int, last: bool) -> float:
            return alone.streamed_part_s(trajectory_tokens, num_ranks, last=last) + park_s * last

        def shared_s(groups: Sequence[Group], num_ranks: int, streamed: bool, last: bool) -> float:
            assert alone.shared_s is not None
            return alone.shared_s(groups, num_ranks, streamed, last) + park_s * last

        step_time_model = StepTimeModel(step_s, of_lengths)
        plan = TrainerPlan(step_time_model, alone.publish_s, part_s, alone.shared_s and shared_s)
        super().__init__(clock, plan, emit, None, prompts, view)
        self._acquire = acquire

    def accumulate(self, action_id: ActionId, action: AccumulateGradients) -> None:
        """Acquire the GPUs, then accumulate gradients."""
        self._acquire(partial(super().accumulate, action_id, action))

    def start_step(self, action_id: ActionId, action: StartTrainStep) -> None:
        """Acquire the GPUs, then start the train step."""
        self._acquire(partial(super().start_step, action_id, action))

    def discard(self) -> None:
        """Drop the accumulated gradients."""
        self._kept_groups.clear()


class PooledPipeline:
    """A pipeline on a shared GPU pool, simulated turn by turn under its own scheduling policies.

    `FleetDriver` sends it the pool's commands. It implements `PipelineRun`.

    Args:
        tell: Sends an event to the pool.
    """

    def __init__(
        self, plan: PipelinePlan, clock: Clock, tell: Callable[[ev.FleetEvent], None], timeline: Timeline
    ) -> None:
        self.spec, self.name = plan.spec, plan.spec.pipeline_id
        self.standing, self.reason = Standing.BUILDING, ""
        self.steps: dict[int, StepTimes] = {}
        self.is_live, self.has_left = True, False
        self._plan, self._clock, self._tell_pool = plan, clock, tell
        self._config = sim_config(plan.resolved)
        self._experiment = experiment = plan.resolved.experiment
        self.sizes = SizeWatch(experiment) if experiment.cost.fitted_sizes else None
        self._times = work_times(experiment, plan.spec.rollout.tp)
        transitions, layout = experiment.transition_cost(), experiment.train_layout()
        self._park_s = transitions.park_trainer_s(layout)
        self._unpark_s = transitions.unpark_trainer_s(layout)
        self._requests = GpuRequests(self.name, self._now_s)
        self._grants: dict[Role, Then] = {}
        self._after_load: dict[int, Then] = {}  # Sleeps deferred until a weight load ends, by rank.
        self._is_polling = self._is_silent = self._is_over = False
        episodes: dict[int, Episode] = {}
        given = {
            "foresight": EpisodeForesight(episodes, self._config.call_limit_s),
            "evidence": warm_history(plan.resolved),
        }
        self._controller = plan.resolved.build_controller(given, debug=self._config.debug)
        self.view = self._controller.view
        self._events = EventLoop(clock, self._controller, self._on_step, self._check_end)
        self._protocol = PoolProtocol(
            plan.spec,
            self.view,
            self._pool_port(timeline),
            experiment.batch_size,
            experiment.n_samples,
            experiment.total_steps,
            plan.fleet.yield_after_s,
        )
        self._build_ports(episodes)

    def _pool_port(self, timeline: Timeline) -> PoolPort:
        def acquire(then: Then) -> None:
            self._acquire(Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING, then)

        def discard(then: Then) -> None:
            self._trainer.discard()
            self._later(self._park_s, then)

        return PoolPort(
            tell=self._send,
            now_s=self._now_s,
            later=self._later,
            serving_gpu_s=lambda: timeline.serving_gpu_s(self.name, self._now_s()),
            acquire=acquire,
            release=partial(self._release, Role.ACTOR_TRAIN),
            discard=discard,
            times=self._step_times,
            stalled=partial(self._later, 0.0, partial(self._end, EndReason.STALLED)),
        )

    def _build_ports(self, episodes: dict[int, Episode]) -> None:
        clock, config, backend, emit = self._clock, self._config, self._plan.backend, self._events.emit
        environment = SimEnvironment(clock, episodes, config.call_limit_s, emit, backend.slot_queues(clock))
        self._ranks = TurnRanks(clock, self.spec.costs, self._times.load_s)
        self._engines = self._ranks.engines = SimEngines(
            clock,
            config.engine,
            backend.replicas,
            episodes,
            emit,
            environment.after_turn,
            lambda: self._ranks.published,
            backend.kv_copy_cost,
            first_index=clock.take_indices(len(backend.replicas)),
        )
        block_size = backend.replicas[0].spec.block_size
        tool_faults = ToolFaults(config.faults.slow_tool, backend.seed)
        prompts = backend.group_prompts(self.view)
        columns_of = self._plan.resolved.prompt_columns(self._controller)
        self._source = SimSource(
            clock,
            backend.workload,
            episodes,
            block_size,
            tool_faults,
            emit,
            prompts.add,
            self.view.groups,
            columns_of,
            backend.max_prompts,
            overlaps_calls=backend.overlaps_calls,
        )
        self._trainer = _PooledTrainer(
            clock,
            backend.trainer,
            self._park_s,
            self._on_trainer_event,
            self._before_training,
            prompts,
            self.view,
        )
        self._events.ports = Ports(
            self._source,
            environment,
            self._engines,
            StreamingGate(self._trainer, self._protocol, emit, self._now_s),
            SimPlanner(clock, None, config.solve_s, emit),
            SimClockPort(clock, emit),
        )

    @property
    def num_trained(self) -> int:
        """The number of completed train steps."""
        return self.view.trainer.version

    def _now_s(self) -> float:
        return to_seconds(self._clock.now)

    def _later(self, seconds: float, then: Then) -> None:
        self._clock.call_later(to_ticks(seconds), lambda: then() if self._is_responsive() else None)

    def _is_responsive(self) -> bool:
        return self.is_live and not self._is_silent

    def _send(self, event: ev.FleetEvent) -> None:
        if self._is_responsive():
            self._tell_pool(event)

    def _step_times(self, step: int) -> StepTimes:
        if step not in self.steps:
            self.steps[step] = StepTimes(step, self._experiment.batch_size, demand_s=self._now_s())
        return self.steps[step]

    def _has_fault(self, breakage: Breakage) -> bool:
        fault = self._plan.fault
        return fault is not None and fault.breakage is breakage and self.num_trained >= fault.step

    # Startup and shutdown

    def start(self) -> None:
        """Join the pool, and bring up the trainer and then the engines."""
        self._send(ev.PipelineRegistered(self.spec))
        self._send(ev.PipelineAdmitted(self.name))
        times = self._times
        engines = partial(self._build, Role.ACTOR_INFER, times.build_engines_s, self._begin)
        self._build(Role.ACTOR_TRAIN, times.build_trainer_s + times.publish_s, engines)

    def _build(self, role: Role, seconds: float, then: Then) -> None:
        built = partial(self._release, role, then)
        self._acquire(role, Priority.INITIALIZATION, partial(self._later, seconds, built))

    def _begin(self) -> None:
        if not self.is_live:
            return
        self.standing = Standing.RUNNING
        layout = self._experiment.train_layout().numbers
        self._events.begin(
            run.RunStarted(self._source.supply, WeightVersion(0), train_layout=layout), self._ranks.boot
        )
        ReplicaFaults(self._clock, self._config.faults, self._plan.backend.seed, self._engines).schedule()
        self._source.start_pushing()

    def _check_end(self, event: run.Event) -> None:
        reason = self._controller.end_reason()
        if reason is None and not self._config.metrics_period_s and self._protocol.is_stalled():
            reason = EndReason.STALLED
        if reason is not None:
            self._end(reason)

    def _end(self, reason: EndReason, error: str = "") -> None:
        if self._is_over:
            return
        self._halt(reason)
        if reason is EndReason.STALLED:
            error = STALLED
        elif reason is EndReason.COMPLETED and not self.num_trained:
            error = "the workload ended before any group could be trained on"
        if not self.is_live:
            return
        self.reason = error or self.view.failure
        self.standing = Standing.FAILED if self.reason else Standing.FINISHED
        self._send(
            ev.PipelineFailed(self.name, self.reason)
            if self.reason
            else ev.PipelineClosed(self.name, "ended")
        )

    def _halt(self, reason: EndReason) -> None:
        """End the controller's run, and empty the engines so that they schedule nothing more."""
        if self._is_over:
            return
        self._is_over = True
        if self.view.replicas:  # The run has started.
            self._events.end(reason)
        for replica_id, replica in self._engines.replicas.items():
            if replica.engine is not None:
                self._engines.sleep(replica_id)

    def stop(self, reason: str) -> None:
        """Stop the pipeline on the pool's command, marking it as failed unless it has already ended."""
        if self.standing not in (Standing.FINISHED, Standing.FAILED):
            self.standing, self.reason = Standing.FAILED, reason
        self.fail_run()
        self._clock.call_later(0, partial(self._halt, EndReason.INTERRUPTED))

    def fail_run(self) -> None:
        """Stop sending events to the GPU pool."""
        self.is_live = False

    # The trainer

    def _acquire(self, role: Role, priority: Priority, then: Then) -> None:
        def granted() -> None:
            self._requests.granted(role, priority)
            then()

        self._grants[role] = granted
        self._send(self._requests.request(role, priority))

    def granted(self, command: ev.GrantGpus) -> None:
        """Resume the work that was waiting for the granted GPUs."""
        self._later(0.0, self._grants.pop(command.role))

    def _release(self, role: Role, then: Then) -> None:
        self._send(self._requests.release(role))
        then()

    def _before_training(self, compute: Then) -> None:
        """Acquire the GPUs and reload the trainer from host memory, if needed, then call `compute`."""
        delay_s = 0.0 if self._protocol.holds_gpus else self._unpark_s

        def begin() -> None:
            if self._has_fault(Breakage.RAISING):
                self._end(EndReason.FAILED, f"train step {self.num_trained} broke (sim.faults)")
            elif self._has_fault(Breakage.SILENT):
                self._is_silent = True
                self._halt(EndReason.FAILED)
            else:
                compute()

        self._protocol.acquire(partial(self._later, delay_s, begin))

    def _on_trainer_event(self, event: run.Event) -> None:
        if self._is_over:
            return
        if isinstance(event, run.TrainStepFinished):
            return self._protocol.trained(event.version, partial(self._events.emit, event))
        if isinstance(event, run.WeightsPublished):
            self._ranks.published = event.version
        self._events.emit(event)

    # The replicas

    def wake(self, rank: int, ended: Ended) -> None:
        """Wake a rollout replica on the pool's command, and call `ended` once it serves."""
        if not self._has_fault(Breakage.DEAF):
            self._later(0.0, partial(self._ranks.wake, rank, self._unless_silent(ended)))

    def sleep(self, rank: int, ended: Ended) -> None:
        """Put a rollout replica to sleep, first finishing any weight load as a real engine would."""

        def begin() -> None:
            if self.view.replicas[ReplicaId(rank)].loading:
                self._after_load[rank] = begin
            else:
                self._ranks.sleep(rank, self._unless_silent(ended))

        self._later(0.0, begin)

    def _unless_silent(self, ended: Ended) -> Ended:
        return lambda error: None if self._is_silent else ended(error)

    # Controller steps and polling

    def _on_step(self, step: Step) -> None:
        self._protocol.follow(step)
        if self.sizes:
            self.sizes.on_step(step)
        event = step.event
        if isinstance(event, run.WeightsLoaded) and event.replica_id in self._after_load:
            self._later(0.0, self._after_load.pop(event.replica_id))
        if self._is_polling or not self._config.metrics_period_s:
            return
        # Polls that have no effect must stop, or the pool could not detect that its allocator has starved
        # every pipeline.
        if not isinstance(event, run.MetricsSampled) or step.actions or self._is_rolling_out():
            self._is_polling = True
            self._later(self._config.metrics_period_s, self._poll)

    def _is_rolling_out(self) -> bool:
        return any(map(self.view.count, (Place.STARTING, Place.GENERATING, Place.IN_TOOL)))

    def _poll(self) -> None:
        self._is_polling = False
        self._events.emit(self._engines.sample())

    def report(self) -> None:
        """Send the pool the replicas' loads, and a heartbeat if it expects one."""
        if self.standing is Standing.RUNNING:
            self._protocol.report_loads()
        if self._plan.fleet.lease_s:
            self._send(ev.Heartbeat(self.name))

    def waits_for(self) -> str:
        """Describe what the pipeline is doing or waiting for, to explain an unfinished run."""
        if self._grants:
            return f"waits for the GPUs of {next(iter(self._grants))}"
        return "is starting" if self.standing is Standing.BUILDING else f"is at step {self.num_trained}"


class TurnRanks:
    """A simulator of sleep and wake for a pipeline's rollout replicas (ranks).

    Args:
        load_s: The time to load weights. It is included in the wake time `costs.wake_s`, and comes last.
    """

    def __init__(self, clock: Clock, costs: MoveCosts, load_s: float) -> None:
        # Set before first use. The engines need `published`, so they are built later.
        self.engines: SimEngines
        self.published = WeightVersion(0)
        self._clock = clock
        self._costs = costs
        self._load_s = load_s
        self._waking: dict[int, Ended] = {}

    def boot(self) -> None:
        """Start all engines and immediately put them to sleep."""
        self.engines.boot()
        for replica_id in self.engines.replicas:
            self.engines.sleep(replica_id)

    def wake(self, rank: int, ended: Ended) -> None:
        """Wake a rollout replica, and call `ended` once it serves."""
        assert rank not in self._waking
        assert self.engines.replicas[ReplicaId(rank)].engine is None
        self._waking[rank] = ended
        memory_s = self._costs.wake_s - self._load_s
        self._clock.call_later(to_ticks(memory_s), lambda: self._load(rank, ended))

    def _load(self, rank: int, ended: Ended) -> None:
        """Load the latest weights into a waking replica, repeating if newer ones are published meanwhile."""
        version = self.published

        def read() -> None:
            if self._waking.get(rank) is not ended:
                return  # The replica was put to sleep meanwhile.
            if version < self.published:
                return self._load(rank, ended)
            del self._waking[rank]
            self.engines.bring_up(self.engines.replicas[ReplicaId(rank)], NO_ACTION)
            ended(None)

        self._clock.call_later(to_ticks(self._load_s), read)

    def sleep(self, rank: int, ended: Ended) -> None:
        """Put a rollout replica to sleep, and call `ended` once its GPUs are free.

        The replica may already be asleep. If it is still waking, the wake fails.
        """
        replica_id = ReplicaId(rank)
        waking = self._waking.pop(rank, None)
        if waking is not None:
            error = UserError(f"rank {rank} was put to sleep before it served")
            self._clock.call_later(0, lambda: waking(error))
        if self.engines.replicas[replica_id].engine is not None:
            self.engines.sleep(replica_id)
        self._clock.call_later(to_ticks(self._costs.sleep_s), lambda: ended(None))
