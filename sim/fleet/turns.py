"""Turn-level rollouts under the fixed training loop of `libra.fleet.member`, for programs that drive a `Tenant`.

`sim.rollouts: turns` runs `sim.fleet._pipeline` instead, which follows the training policy too.

    pool -> wake, sleep -> engines -> events that no action asked for -> the pipeline's controller
    pipeline's loop -> dispatch -> arrivals -> controller -> turns on the ranks that are awake -> ... -> rollout ended

The controller is that of a single run without a trainer (`libra.core._bookkeeping.reduce` has the rules), and its
steps replay. A rollout ends when each trajectory has finished or was dropped. A rank that sleeps aborts its turns,
which keep their tokens. A rank wakes with the latest weights, even if they were published while it woke. Every
operation ends exactly once. A pipeline without ranks schedules nothing, so starvation shows as a stall.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from libra.config._workload import with_mean_skipping
from libra.config.fleet import ResolvedPipeline
from libra.config.resolve import Resolved, resolve
from libra.core import events as ev
from libra.core.actions import DropTrajectory, FetchPrompts, RequeueGroup
from libra.core.errors import UserError
from libra.core.ids import (
    NO_ACTION,
    ActionId,
    EndReason,
    FailureKind,
    NextStep,
    Place,
    ReplicaId,
    Supply,
    TrajectoryId,
    WeightVersion,
)
from libra.core.ports import Emit, Ports
from libra.core.step import Step
from libra.core.views import ClusterView, TrajectoryView
from libra.fleet.demand import ToolWaits
from libra.fleet.member import Ended, Work
from libra.fleet.pipeline import MoveCosts, PipelineSpec
from libra.workloads.table import WorkloadSource
from sim.fleet._settings import check_turn_level, pooled_world
from sim.fleet.tenant import WorkTimes, work_times
from sim.model.clock import Clock, to_seconds, to_ticks
from sim.model.config import SimConfig
from sim.model.driver import World
from sim.model.event_loop import EventLoop, SimClockPort
from sim.model.world._step_price import whole_step_s
from sim.model.world.engines import SimEngines
from sim.model.world.environment import SimEnvironment
from sim.model.world.episodes import Episode
from sim.model.world.faults import ReplicaFaults, ToolFaults
from sim.model.world.foresight import EpisodeForesight
from sim.model.world.plan import TrainerPlan
from sim.model.world.planner import SimPlanner
from sim.model.world.source import Opened, open_chunk
from sim.model.world.trainer import SimTrainer
from sim.runner.assembly import warm_evidence

_POOL = "the pool decides who has its GPUs"


@dataclass(frozen=True, slots=True)
class TurnPipeline:
    """rollout: the experiment that its policies are built and replayed from, without a trainer: when to train is not
    theirs to decide. world: of the same; replica i is rank i. times: of the work beside the rollouts.
    """

    spec: PipelineSpec
    rollout: Resolved
    world: World
    times: WorkTimes

    @property
    def rollout_size(self) -> int:
        """Trajectories of a rollout."""
        return self.rollout.experiment.batch_size


def turn_pipeline(pipeline: ResolvedPipeline, gpus_per_node: int) -> TurnPipeline:
    """For one run; gpus_per_node: of the pool. Raises UserError for what such a world cannot play."""
    resolved, spec = pipeline.resolved, pipeline.spec
    document = resolved.document.copy()
    document.replace("train_gpus", 0, "the pipeline's own loop trains")
    document.replace("global_resource_planner", {"enabled": False}, _POOL)
    rollout = resolve(document, {"sim": SimConfig})
    check_turn_level(rollout)
    world = pooled_world(rollout, spec, gpus_per_node)
    times = work_times(with_mean_skipping(resolved).experiment, spec.rollout.tp)
    return TurnPipeline(spec, rollout, world, times)


class RolloutSource:
    """Trajectories of a workload in its order, whole groups of them. The `PromptSource` port."""

    def __init__(
        self,
        workload: WorkloadSource,
        episodes: dict[int, Episode],
        block_size: int,
        tool_faults: ToolFaults,
        emit: Emit,
        max_prompts: int | None = None,
    ) -> None:
        self._max_prompts = max_prompts
        self._num_prompts = 0
        self._workload = workload
        self._episodes = episodes
        self._block_size = block_size
        self._tool_faults = tool_faults
        self._emit = emit
        self._coming: list[Opened] = []  # next one last

    def fetch(self, action_id: ActionId, action: FetchPrompts) -> None:
        """See `PromptSource`. It is not for the controller to say when a rollout begins."""
        self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, "rollouts are dispatched by the pipeline"))

    def requeue(self, action_id: ActionId, action: RequeueGroup) -> None:
        """See `PromptSource`. A rollout has the prompts that the pipeline has dispatched."""
        self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, "rollouts are dispatched by the pipeline"))

    def take(self, count: int) -> list[Opened]:
        """The next `count` trajectories. Raises UserError where the workload has no more."""
        coming = self._coming
        while len(coming) < count:
            chunk = self._workload.next_chunk()
            if chunk is None:
                raise UserError(
                    f"workload: {len(coming)} trajectories are left for a rollout of {count}; repeat it, or set "
                    "fewer total_steps"
                )
            opened, _ = open_chunk(chunk, self._block_size, self._tool_faults)
            coming[:0] = reversed(opened)
        taken = coming[-count:]
        del coming[-count:]
        taken.reverse()
        self._num_prompts += len({arrived.group_id for _, arrived, _ in taken})
        if self._max_prompts is not None and self._num_prompts > self._max_prompts:
            raise UserError(
                f"is {self._max_prompts}, but the pipeline's rollouts need more prompts",
                key="workload.max_prompts",
                fix="raise it, or lower total_steps",
            )
        return taken

    def dispatch(self, taken: list[Opened]) -> None:
        """They arrive."""
        for _, arrived, episode in taken:
            self._episodes[episode.trajectory_id] = episode
            self._emit(arrived)


def after(clock: Clock, seconds: float, ended: Ended, first: Callable[[], None] = lambda: None) -> None:
    """`first`, and then the end of something, after so long; never before the events at hand have been handled."""

    def over() -> None:
        first()
        ended(None)

    clock.call_later(to_ticks(seconds), over)


@dataclass(slots=True)
class _Sync:
    """Ranks that still load."""

    ended: Ended
    ranks: set[int] = field(default_factory=set[int])


class TurnRanks:
    """Sleep and wake. Rank i is replica i. load_s: of weights, the part of `costs.wake_s` that comes last."""

    def __init__(self, clock: Clock, costs: MoveCosts, load_s: float, emit: Emit) -> None:
        self.engines: SimEngines  # to be set before the first call: it asks for `published`
        self.published = WeightVersion(0)
        self._clock = clock
        self._costs = costs
        self._load_s = load_s
        self._emit = emit
        self._waking: dict[int, Ended] = {}
        self._sync: _Sync | None = None

    def boot(self) -> None:
        """All engines have been built: they were up, and sleep."""
        self.engines.boot()
        for replica_id in self.engines.replicas:
            self.engines.sleep(replica_id)

    def publish(self, start_s: float) -> None:
        """There are newer weights; the trainer began to publish them at `start_s`."""
        self.published = version = WeightVersion(self.published + 1)
        self._emit(ev.WeightsPublished(NO_ACTION, version, start_s, to_seconds(self._clock.now)))

    def wake(self, rank: int, ended: Ended) -> None:
        """Ends when the rank serves."""
        assert rank not in self._waking
        assert self.engines.replicas[ReplicaId(rank)].engine is None
        self._waking[rank] = ended
        memory_s = self._costs.wake_s - self._load_s
        self._clock.call_later(to_ticks(memory_s), lambda: self._load(rank, ended))

    def _load(self, rank: int, ended: Ended) -> None:
        """The rank has its memory, and reads the weights published last; again if there are newer ones by then."""
        version = self.published

        def read() -> None:
            if self._waking.get(rank) is not ended:
                return  # it was put to sleep
            if version < self.published:
                return self._load(rank, ended)
            del self._waking[rank]
            self.engines.bring_up(self.engines.replicas[ReplicaId(rank)], NO_ACTION)
            ended(None)

        self._clock.call_later(to_ticks(self._load_s), read)

    def sleep(self, rank: int, ended: Ended) -> None:
        """Ends when its GPUs are free. One that sleeps has nothing to give up; one that wakes will not serve."""
        replica_id = ReplicaId(rank)
        waking = self._waking.pop(rank, None)
        if waking is not None:
            error = UserError(f"rank {rank} was put to sleep before it served")
            self._clock.call_later(0, lambda: waking(error))
        if self.engines.replicas[replica_id].engine is not None:
            self.engines.sleep(replica_id)
            self._left_sync(rank)
        after(self._clock, self._costs.sleep_s, ended)

    def sync(self, ended: Ended) -> None:
        """Ranks that are awake load what was published last; those that wake meanwhile have it."""
        assert self._sync is None, "the one before it has not ended"
        sync = self._sync = _Sync(ended)
        version = self.published
        for replica_id, replica in self.engines.replicas.items():
            engine = replica.engine
            if engine is not None and engine.weight_version < version:
                sync.ranks.add(replica_id)
                engine.load_weights(version, replica.plan.load_t, self._loaded(replica_id, version))
        self._end_sync(sync)

    def _loaded(self, replica_id: ReplicaId, version: WeightVersion) -> Callable[[int], None]:
        def loaded(start_t: int) -> None:
            now_s = to_seconds(self._clock.now)
            self._emit(ev.WeightsLoaded(NO_ACTION, replica_id, version, to_seconds(start_t), now_s))
            self._left_sync(replica_id)

        return loaded

    def _left_sync(self, rank: int) -> None:
        """It has loaded, or sleeps and will load when it wakes."""
        sync = self._sync
        if sync is not None and rank in sync.ranks:
            sync.ranks.remove(rank)
            self._end_sync(sync)

    def _end_sync(self, sync: _Sync) -> None:
        if not sync.ranks:
            self._sync = None
            after(self._clock, 0.0, sync.ended)

    def inflight_tokens(
        self, trajectories: Iterable[TrajectoryView], episodes: dict[int, Episode]
    ) -> tuple[int, ...]:
        """By rank: what running turns hold, or what unfinished trajectories would find in the cache for their next
        turns if that is more. A prompt that siblings share counts for each, since each may go elsewhere.
        """
        replicas = self.engines.replicas
        cached = dict.fromkeys(replicas, 0)
        for trajectory in trajectories:
            home = replicas.get(trajectory.replica_id)
            if home is not None and home.engine is not None:
                path = episodes[trajectory.trajectory_id].path
                cached[trajectory.replica_id] += home.engine.cached_blocks(path)
        tokens = [0] * len(replicas)
        for rank, replica in replicas.items():
            if replica.engine is not None:
                num_blocks = max(cached[rank], replica.engine.used_blocks())
                tokens[rank] = num_blocks * replica.plan.spec.block_size
        return tuple(tokens)


_IN_TOOL: Final = Place.IN_TOOL
_END: Final = NextStep.END


@dataclass(slots=True)
class _Rollout:
    """num_left: trajectories that are still in the run. lengths: the whole context of each that was not given up,
    which the trainer gets.
    """

    size: int
    num_left: int
    lengths: list[int] = field(default_factory=list[int])
    ended: Ended | None = None


class TurnTenant:
    """See the module, and `sim.fleet.tenant.Tenant`. record: called with every step of the pipeline's controller."""

    def __init__(
        self, clock: Clock, pipeline: TurnPipeline, record: Callable[[Step], None] = lambda step: None
    ) -> None:
        rollout, world = pipeline.rollout, pipeline.world
        config: SimConfig = rollout.private["sim"]
        self._clock = clock
        self._pipeline = pipeline
        self._record = record
        self._period_t = to_ticks(config.metrics_period_s)
        self._episodes: dict[int, Episode] = {}
        given = {
            "foresight": EpisodeForesight(self._episodes, config.tool_timeout_s),
            "evidence": warm_evidence(rollout),
        }
        controller = rollout.build_controller(given, debug=config.debug)
        self.view: ClusterView = controller.view
        self._events = EventLoop(clock, controller, self._heard)
        emit = self._events.emit
        environment = SimEnvironment(
            clock, self._episodes, config.tool_timeout_s, emit, world.slot_queues(clock)
        )
        self._ranks = TurnRanks(clock, pipeline.spec.costs, pipeline.times.load_s, emit)
        self._engines = self._ranks.engines = SimEngines(
            clock,
            config.engine,
            world.replicas,
            self._episodes,
            emit,
            environment.after_turn,
            lambda: self._ranks.published,
            world.kv_price,
            first_index=clock.take_indices(len(world.replicas)),
        )
        block_size = world.replicas[0].spec.block_size
        tool_faults = ToolFaults(config.faults.slow_tool, world.seed)
        self._source = RolloutSource(
            world.workload, self._episodes, block_size, tool_faults, emit, world.max_prompts
        )
        self._events.ports = Ports(
            self._source,
            environment,
            self._engines,
            SimTrainer(clock, TrainerPlan(world.train_step_s, world.publish_s), emit),  # never asked
            SimPlanner(clock, None, config.solve_s, emit),
            SimClockPort(clock, emit),
        )
        self._faults = ReplicaFaults(clock, config.faults, world.seed, self._engines)
        self._rollouts: dict[int, _Rollout] = {}  # under way, by step
        self._step_of: dict[int, int] = {}  # trajectory -> its rollout
        self._rolled_out: dict[int, _Rollout] = {}  # and not trained on yet
        self._is_polling = False
        self._tool_waits: ToolWaits | None = None

    def yield_in_tools(self, after_s: float, pause: Callable[[bool], None]) -> None:
        """See `ToolWaits`. The pool hears of it once the pipeline's events at hand have been handled."""

        def later(seconds: float, then: Callable[[], None]) -> None:
            self._clock.call_later(to_ticks(seconds), then)

        self._tool_waits = ToolWaits(after_s, later, lambda is_paused: later(0.0, lambda: pause(is_paused)))

    # What the pipeline's loop asks for

    def perform(self, work: Work, step: int, ended: Ended) -> None:
        """See `Tenant`."""
        times = self._pipeline.times
        match work:
            case Work.DISPATCH:
                self._dispatch(step)
                ended(None)
            case Work.ROLLOUT:
                self._rollouts[step].ended = ended
                self._end_rollout(step)
            case Work.TRAIN:
                rollout = self._rolled_out.pop(step)
                after(self._clock, whole_step_s(times.step_s, rollout.lengths), ended)
            case Work.PUBLISH:
                start_s = to_seconds(self._clock.now)
                if step < 0:  # the weights with which everybody begins
                    return after(self._clock, times.publish_s, ended)
                after(self._clock, times.publish_s, ended, lambda: self._ranks.publish(start_s))
            case Work.SYNC:
                self._ranks.sync(ended)
            case Work.BUILD_TRAINER:
                after(self._clock, times.build_trainer_s, ended)
            case Work.BUILD_ENGINES:
                after(self._clock, times.build_engines_s, ended, self._built)
            case Work.SAVE:
                after(self._clock, times.save_s, ended)

    def _built(self) -> None:
        self._events.begin(ev.RunStarted(Supply.PUSH), self._ranks.boot)
        self._faults.schedule()

    def _dispatch(self, step: int) -> None:
        taken = self._source.take(self._pipeline.rollout_size)
        self._rollouts[step] = _Rollout(len(taken), len(taken))
        self._step_of.update(dict.fromkeys([episode.trajectory_id for _, _, episode in taken], step))
        self._source.dispatch(taken)
        self._start_polling()

    def _heard(self, step: Step) -> None:
        """The controller has taken in an event, and its state what it asks for."""
        self._record(step)
        if self._tool_waits is not None:
            self._tool_waits.follow(self.view)
        event = step.event
        if type(event) is ev.TurnFinished:
            if event.next_step is _END:
                rollout = self._rollouts[self._step_of[event.trajectory_id]]
                rollout.lengths.append(event.prompt_tokens + event.output_tokens)
        elif type(event) is ev.TrajectoryFinished:
            self._gone(event.trajectory_id)
        for action in step.actions:
            if type(action) is DropTrajectory:
                self._gone(action.trajectory_id)

    def _gone(self, trajectory_id: TrajectoryId) -> None:
        step = self._step_of.pop(trajectory_id)
        self._rollouts[step].num_left -= 1
        self._end_rollout(step)

    def _end_rollout(self, step: int) -> None:
        """Where it is over and somebody waits for that."""
        rollout = self._rollouts[step]
        if not rollout.num_left and rollout.ended is not None:
            self._rolled_out[step] = self._rollouts.pop(step)
            after(self._clock, 0.0, rollout.ended)

    # What the pool asks for, and looks at

    def wake(self, rank: int, ended: Ended) -> None:
        """See `Tenant`."""

        def awake(error: BaseException | None) -> None:
            self._start_polling()
            ended(error)

        self._ranks.wake(rank, awake)

    def sleep(self, rank: int, ended: Ended) -> None:
        """See `Tenant`."""
        self._ranks.sleep(rank, ended)

    def completed(self) -> int:
        """See `Tenant`."""
        return sum(rollout.size - rollout.num_left for rollout in self._rollouts.values())

    def inflight_tokens(self) -> tuple[int, ...]:
        """See `Tenant`."""
        return self._ranks.inflight_tokens(self.view.trajectories.values(), self._episodes)

    def close(self, reason: EndReason = EndReason.COMPLETED) -> None:
        """The run is over: the engines' counters are settled, and the record gets its last step."""
        self._engines.close()
        self._events.end(reason)

    # Polls

    def _start_polling(self) -> None:
        """Policies hear of the engines' own counters while there is something to hear of."""
        if self._period_t and not self._is_polling:
            self._is_polling = True
            self._clock.call_later(self._period_t, self._poll)

    def _poll(self) -> None:
        sampled = self._engines.sample()
        self._is_polling = False
        if not self._rollouts or not sampled.replica_ids:
            return
        self._events.emit(sampled)
        if self.view.num_pending or self.view.count(_IN_TOOL):  # else not even a poll has moved anybody on
            self._start_polling()
