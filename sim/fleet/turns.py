"""Turn-level rollout simulation under the fixed training loop of `libra.fleet.member`.

This is for programs that drive a simulated backend (`Tenant`) directly. The setting `sim.rollouts: turns`
uses `sim.fleet._pipeline` instead, which also follows the pipeline's training policy.

The loop dispatches trajectories, and the pipeline's controller routes their turns to awake replicas. The pool
wakes replicas and puts them to sleep, which the controller only learns from engine events. The controller is
that of a standalone run without a trainer (see `libra.core._bookkeeping.reduce`), and its steps can be
replayed.

- A rollout ends when every trajectory has finished or been dropped.
- A replica that goes to sleep aborts its turns, which keep their tokens.
- A replica wakes with the latest weights, even if they were published while it was waking.
- Every operation completes exactly once.
- A pipeline without replicas schedules nothing, so starvation shows up as a stall.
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
from sim.model.world._step_time import whole_step_s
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
    """The inputs for simulating, turn by turn, the rollouts of one RL job (pipeline) in a shared GPU pool.

    Attributes:
        rollout: The job's config without its trainer. The scheduling policies are built from it, both to
            simulate and to replay recorded decisions. A fixed loop, not a policy, decides when to train.
        world: The simulated cluster. Each replica has the same index here as in the shared pool.
        times: The durations of non-rollout work.
    """

    spec: PipelineSpec
    rollout: Resolved
    world: World
    times: WorkTimes

    @property
    def rollout_size(self) -> int:
        """The number of trajectories per rollout."""
        return self.rollout.experiment.batch_size


def turn_pipeline(pipeline: ResolvedPipeline, gpus_per_node: int) -> TurnPipeline:
    """Build the inputs for one turn-level simulation of a pipeline. `gpus_per_node` is the pool's.

    Raises:
        UserError: If the experiment cannot be simulated this way.
    """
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
    """A `PromptSource` that supplies a workload's trajectories in order, in whole groups."""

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
        self._coming: list[Opened] = []  # A stack: the next trajectory is last.

    def fetch(self, action_id: ActionId, action: FetchPrompts) -> None:
        """Reject the controller's request for prompts, because the pipeline's own loop starts rollouts."""
        self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, "rollouts are dispatched by the pipeline"))

    def requeue(self, action_id: ActionId, action: RequeueGroup) -> None:
        """Reject the controller's request to rerun a prompt group, because the pipeline's loop picks the prompts."""
        self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, "rollouts are dispatched by the pipeline"))

    def take(self, count: int) -> list[Opened]:
        """Remove and return the next `count` trajectories. Raise `UserError` if the workload runs out."""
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
        """Register the given trajectories and emit their arrival events."""
        for _, arrived, episode in taken:
            self._episodes[episode.trajectory_id] = episode
            self._emit(arrived)


def after(clock: Clock, seconds: float, ended: Ended, first: Callable[[], None] = lambda: None) -> None:
    """Call `first` and then `ended(None)` after `seconds` of simulated time.

    Even with no delay, events that are already being handled finish first.
    """

    def over() -> None:
        first()
        ended(None)

    clock.call_later(to_ticks(seconds), over)


@dataclass(slots=True)
class _Sync:
    """A weight sync in progress, with the replicas that are still loading."""

    ended: Ended
    ranks: set[int] = field(default_factory=set[int])


class TurnRanks:
    """A simulator of sleep, wake and weight sync for a pipeline's rollout replicas (ranks).

    Args:
        load_s: The time to load weights. It is included in the wake time `costs.wake_s`, and comes last.
    """

    def __init__(self, clock: Clock, costs: MoveCosts, load_s: float, emit: Emit) -> None:
        # Set before first use. The engines need `published`, so they are built later.
        self.engines: SimEngines
        self.published = WeightVersion(0)
        self._clock = clock
        self._costs = costs
        self._load_s = load_s
        self._emit = emit
        self._waking: dict[int, Ended] = {}
        self._sync: _Sync | None = None

    def boot(self) -> None:
        """Start all engines and immediately put them to sleep."""
        self.engines.boot()
        for replica_id in self.engines.replicas:
            self.engines.sleep(replica_id)

    def publish(self, start_s: float) -> None:
        """Announce a new weight version, which the trainer began publishing at `start_s`."""
        self.published = version = WeightVersion(self.published + 1)
        self._emit(ev.WeightsPublished(NO_ACTION, version, start_s, to_seconds(self._clock.now)))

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
            self._remove_from_sync(rank)
        after(self._clock, self._costs.sleep_s, ended)

    def sync(self, ended: Ended) -> None:
        """Load the latest weights into all awake replicas. Replicas that wake meanwhile already have them."""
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
            self._remove_from_sync(replica_id)

        return loaded

    def _remove_from_sync(self, rank: int) -> None:
        """Stop the current weight sync from waiting for a replica that has finished loading or gone to sleep.

        A sleeping replica loads the weights when it wakes.
        """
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
        """Return, for each replica, the KV cache tokens that would be lost if it slept now.

        Two counts are compared, and the larger is returned: tokens held by running turns, and tokens cached
        for unfinished trajectories. The second counts a shared prompt once per trajectory, since each may
        move to a different replica.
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
    """The progress of one rollout batch.

    Attributes:
        num_left: The trajectories that are still active.
        lengths: The full context length of each trajectory that was not aborted, for the trainer.
    """

    size: int
    num_left: int
    lengths: list[int] = field(default_factory=list[int])
    ended: Ended | None = None


class TurnTenant:
    """A pipeline backend (`sim.fleet.tenant.Tenant`) that simulates every rollout turn on the engines.

    Args:
        record: Called with every step of the pipeline's controller.
    """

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
        self._events = EventLoop(clock, controller, self._on_step)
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
            SimTrainer(clock, TrainerPlan(world.train_step_s, world.publish_s), emit),  # Never called.
            SimPlanner(clock, None, config.solve_s, emit),
            SimClockPort(clock, emit),
        )
        self._faults = ReplicaFaults(clock, config.faults, world.seed, self._engines)
        self._rollouts: dict[int, _Rollout] = {}  # Running rollouts, by step.
        self._step_of: dict[int, int] = {}  # The rollout of each trajectory.
        self._rolled_out: dict[int, _Rollout] = {}  # Finished, but not yet trained on.
        self._is_polling = False
        self._tool_waits: ToolWaits | None = None

    def yield_in_tools(self, after_s: float, pause: Callable[[bool], None]) -> None:
        """Let other pipelines use the rollout GPUs whenever all trajectories have waited `after_s` for tools.

        Args:
            pause: Called with True to offer the GPUs, and False to need them again. The call is deferred
                until the pipeline's current events have been handled.
        """

        def later(seconds: float, then: Callable[[], None]) -> None:
            self._clock.call_later(to_ticks(seconds), then)

        self._tool_waits = ToolWaits(after_s, later, lambda is_paused: later(0.0, lambda: pause(is_paused)))

    # Work requested by the pipeline's loops

    def perform(self, work: Work, step: int, ended: Ended) -> None:
        """Simulate a piece of work, such as a rollout or train step, and call `ended` when done."""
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
                if step < 0:  # The initial weights, which are not a new version.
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

    def _on_step(self, step: Step) -> None:
        """Record a controller step and update rollout progress from its event and actions."""
        self._record(step)
        if self._tool_waits is not None:
            self._tool_waits.follow(self.view)
        event = step.event
        if type(event) is ev.TurnFinished:
            if event.next_step is _END:
                rollout = self._rollouts[self._step_of[event.trajectory_id]]
                rollout.lengths.append(event.prompt_tokens + event.output_tokens)
        elif type(event) is ev.TrajectoryFinished:
            self._on_trajectory_ended(event.trajectory_id)
        for action in step.actions:
            if type(action) is DropTrajectory:
                self._on_trajectory_ended(action.trajectory_id)

    def _on_trajectory_ended(self, trajectory_id: TrajectoryId) -> None:
        step = self._step_of.pop(trajectory_id)
        self._rollouts[step].num_left -= 1
        self._end_rollout(step)

    def _end_rollout(self, step: int) -> None:
        """Schedule a rollout's completion callback, once it is set and all trajectories have ended."""
        rollout = self._rollouts[step]
        if not rollout.num_left and rollout.ended is not None:
            self._rolled_out[step] = self._rollouts.pop(step)
            after(self._clock, 0.0, rollout.ended)

    # Commands and queries from the pool

    def wake(self, rank: int, ended: Ended) -> None:
        """Wake a rollout replica, and call `ended` once it serves."""

        def awake(error: BaseException | None) -> None:
            self._start_polling()
            ended(error)

        self._ranks.wake(rank, awake)

    def sleep(self, rank: int, ended: Ended) -> None:
        """Put a rollout replica to sleep, and call `ended` once its GPUs are free."""
        self._ranks.sleep(rank, ended)

    def completed(self) -> int:
        """Return the number of finished or dropped trajectories in the running rollouts."""
        return sum(rollout.size - rollout.num_left for rollout in self._rollouts.values())

    def inflight_tokens(self) -> tuple[int, ...]:
        """Return the tokens that each replica would lose by sleeping now."""
        return self._ranks.inflight_tokens(self.view.trajectories.values(), self._episodes)

    def close(self, reason: EndReason = EndReason.COMPLETED) -> None:
        """End the run, finalizing the engines' counters and recording the last step."""
        self._engines.close()
        self._events.end(reason)

    # Polling

    def _start_polling(self) -> None:
        """Schedule a poll of engine metrics for the policies, unless one is pending or polling is disabled."""
        if self._period_t and not self._is_polling:
            self._is_polling = True
            self._clock.call_later(self._period_t, self._poll)

    def _poll(self) -> None:
        sampled = self._engines.sample()
        self._is_polling = False
        if not self._rollouts or not sampled.replica_ids:
            return
        self._events.emit(sampled)
        # Otherwise even this poll advanced no trajectory, so stop polling.
        if self.view.num_pending or self.view.count(_IN_TOOL):
            self._start_polling()
