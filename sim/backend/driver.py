"""The simulator's driver, which owns the clock, builds a run's simulated components and planner, and ends the run.

Events pass through `sim.backend.event_loop`.

The driver can merge a trajectory's consecutive turns, which is several times faster but less exact. Merging
preserves a trajectory's output tokens, final context length, tool time, and mean context per decoded token. It
loses each removed turn's fixed overhead and chance of a prefix-cache miss. The last turn stays separate, because
its tool call computes the reward.
"""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from libra.controller import Controller
from libra.core import events as ev
from libra.core.actions import SolvePlan, Step
from libra.core.errors import UserError
from libra.core.events import ActionFailed
from libra.core.ids import ActionId, EndReason, FailureKind, Place, ReplicaId, WeightVersion
from libra.core.ports import Emit, Ports, Solve
from libra.core.views import ClusterView
from libra.workloads.environment import prompt_limit
from libra.workloads.job_load import EpisodeSlots
from libra.workloads.mix import MixWorkload
from libra.workloads.mixer import Mixer
from libra.workloads.opening import mix_parts
from libra.workloads.table import Chunk, WorkloadSource
from sim.backend.bounds import Done, WorkColumns
from sim.backend.config import SimConfig
from sim.backend.engines import SimEngines
from sim.backend.environment import SimEnvironment
from sim.backend.episodes import ChunkLists, Episode
from sim.backend.evaluation import EvaluationPlan, SimEvaluator
from sim.backend.event_loop import EventLoop, SimClockPort, watch_time
from sim.backend.faults import ReplicaFaults, ToolFaults
from sim.backend.migrations import KvCopyCost
from sim.backend.plan import Cluster, ReplicaPlan, TrainerPlan
from sim.backend.slots import GroupReward, Queues, SlotQueues, SourceQueues, score_group
from sim.backend.source import GroupPrompts, MixedPrompts, SimSource
from sim.backend.trainer import SimTrainer
from sim.engine.clock import Clock, to_seconds, to_ticks


@contextmanager
def rare_collections() -> Iterator[None]:
    """Make Python's cyclic garbage collector run a hundred times less often within the context.

    A simulation keeps many live objects and creates few cycles. At the default threshold, the collector scans
    them all every few hundred events, which takes up to a tenth of the run time.
    """
    before = gc.get_threshold()
    gc.set_threshold(70_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)


@dataclass(frozen=True, slots=True)
class SimulatedBackend:
    """A description of a simulated backend: its replicas, trainer timings, workload and cluster.

    Attributes:
        cluster: The node topology, or None if unknown. Without it, the replicas and trainer cannot change.
        solve: The plan search, or None if the run does not plan.
        colocated: Whether the trainer shares the GPUs of all replicas except `dedicated_replicas`.
        train_layout: The trainer's layout, used if `cluster` is None.
        broadcasts: Whether weight loads need the trainer, so that they cannot overlap with its steps.
        skips_equal_rewards: Whether the trainer skips groups whose rewards are all equal. They are not
            passed to `trainer.shared_s`.
        slots: The concurrency limits on tool calls and rewards, or None if unlimited.
        max_prompts: The number of groups after which the workload ends.
        mix: The workload's config, if the job has several data sources.
        mixer: Creates the sampler that picks each prompt's data source, if there are several.
        overlaps_calls: Whether an episode's agents may call the model at the same time. The executor serves
            their calls one after another.
    """

    replicas: list[ReplicaPlan]
    trainer: TrainerPlan
    workload: WorkloadSource
    seed: int
    kv_copy_cost: KvCopyCost | None = None
    cluster: Cluster | None = None
    solve: Solve | None = None
    colocated: bool = False
    dedicated_replicas: tuple[ReplicaId, ...] = ()
    train_layout: tuple[int, ...] = ()
    broadcasts: bool = False
    skips_equal_rewards: bool = False
    slots: EpisodeSlots | None = None
    evaluation: EvaluationPlan | None = None
    max_prompts: int | None = None
    mix: MixWorkload | None = None
    mixer: Callable[[ClusterView], Mixer | None] = lambda view: None
    overlaps_calls: bool = True

    def slot_queues(self, clock: Clock) -> Queues | None:
        """Create the queues that enforce tool and reward concurrency limits, or return None if unlimited."""
        num_nodes = 1 if self.cluster is None else self.cluster.num_nodes
        if self.mix is not None:
            return SourceQueues(clock, self.mix, num_nodes)
        return None if self.slots is None else SlotQueues(clock, self.slots, num_nodes)

    def group_prompts(self, view: ClusterView) -> GroupPrompts:
        return GroupPrompts(view, skips_equal_rewards=self.skips_equal_rewards)


def _evaluator(clock: Clock, backend: SimulatedBackend, config: SimConfig) -> SimEvaluator | None:
    if backend.evaluation is None:
        return None
    queues = backend.slot_queues(clock)

    def environment(episodes: dict[int, Episode], emit: Emit) -> SimEnvironment:
        return SimEnvironment(clock, episodes, config.call_limit_s, emit, queues)

    judge = partial(score_group, clock, queues, to_ticks(config.group_reward_s))
    return SimEvaluator(clock, backend.evaluation, environment, judge if config.group_reward_s > 0 else None)


def _evaluation_alone_s(backend: SimulatedBackend, config: SimConfig) -> float:
    """Return the seconds that one pass over the evaluation set takes on otherwise idle engines."""
    clock = Clock()
    evaluator = _evaluator(clock, backend, config)
    assert evaluator is not None
    version = WeightVersion(0)
    evaluator.engines = SimEngines(
        clock,
        config.engine,
        backend.replicas,
        {},
        lambda event: None,
        lambda episode, turn: None,
        lambda: version,
    )
    evaluator.engines.boot()
    for replica_id in evaluator.engines.replicas:
        evaluator.join(replica_id, version)
    clock.run()
    return to_seconds(evaluator.running_t)


class SimDriver:
    """Simulates one run by connecting the controller to simulated engines, environments and a trainer.

    Args:
        record: Called with every controller step.
        on_progress: Called with the simulated time at each poll of the replicas' metrics.
        episodes: The dict in which to keep live episodes, for callers whose oracle policies read them.
        columns_of: Returns a prompt's dataset columns, if the policies need any.
    """

    def __init__(
        self,
        controller: Controller,
        backend: SimulatedBackend,
        config: SimConfig,
        record: Callable[[Step], None],
        on_progress: Callable[[float], None] | None = None,
        episodes: dict[int, Episode] | None = None,
        columns_of: Callable[[int], str] | None = None,
    ) -> None:
        self._controller = controller
        self._config = config
        self._on_progress = on_progress
        self._end_reason: EndReason | None = None
        self.first_version = WeightVersion(0)
        self.clock = clock = Clock()
        self._backend = backend
        queues = backend.slot_queues(clock)
        judge = GroupReward(clock, controller.view, config.group_reward_s, record, queues)
        is_judged = config.group_reward_s > 0
        self._events = EventLoop(clock, controller, judge.on_step if is_judged else record, self._check_end)
        self.emit = judge.send = emit = self._events.emit
        episodes = {} if episodes is None else episodes
        merge = partial(merged, max_turns=config.merged_turns, timeout_s=config.call_limit_s)
        self._evaluator = evaluator = _evaluator(clock, backend, config)
        from_episodes: Emit = judge.emit if is_judged else emit
        if evaluator and backend.evaluation and backend.evaluation.drain_interval:
            from_episodes = partial(evaluator.after_drain, from_episodes)
        self._environment = SimEnvironment(clock, episodes, config.wait_limit_s, from_episodes, queues)
        self._prompts = backend.group_prompts(controller.view)
        self._trainer = SimTrainer(
            clock, backend.trainer, emit, backend.cluster, self._prompts, controller.view
        )
        self.engines = SimEngines(
            clock,
            config.engine,
            backend.replicas,
            episodes,
            emit if evaluator is None else partial(evaluator.observe, emit),
            self._environment.after_turn,
            lambda: self._trainer.published_version,
            backend.kv_copy_cost,
            backend.cluster,
            broadcast=self._trainer.broadcast if backend.broadcasts else None,
        )
        if evaluator is not None:
            evaluator.engines, self._trainer.hold_end = self.engines, evaluator.when_over
        self.engines.serves_aborts = config.host != "verl"
        block_size = backend.replicas[0].spec.block_size
        tool_faults = ToolFaults(config.faults.slow_tool, backend.seed)
        self.work = WorkColumns(config.wait_limit_s)

        def source(workload: WorkloadSource, max_prompts: int | None) -> SimSource:
            return SimSource(
                clock,
                workload,
                episodes,
                block_size,
                tool_faults,
                emit,
                self._on_open,
                controller.view.groups,
                columns_of,
                max_prompts,
                merge if config.merged_turns else None,
                backend.overlaps_calls,
            )

        self.warnings: list[str] = []
        self._source: SimSource | MixedPrompts = source(backend.workload, backend.max_prompts)
        if (
            backend.mix
            and (parts := mix_parts(backend.workload))
            and (mixer := backend.mixer(controller.view))
        ):
            mixer.warn = self.warnings.append
            limits = [prompt_limit(each.workload) for each in backend.mix.sources.values()]
            self._source = MixedPrompts(list(map(source, parts, limits)), mixer, emit)
        self._faults = ReplicaFaults(clock, config.faults, backend.seed, self.engines)
        self._events.ports = Ports(
            self._source,
            self._environment,
            self.engines,
            self._trainer,
            SimPlanner(clock, backend.solve, config.solve_s, emit),
            SimClockPort(clock, emit),
        )

    def _on_open(self, chunk: Chunk, columns: ChunkLists) -> None:
        self.work.add(chunk, columns)
        self._prompts.add(chunk, columns)

    def run(self) -> EndReason:
        """Simulate to the end of the run and return why it ended."""
        with rare_collections():
            self._begin()
            if self._end_reason is None:
                self.clock.run()
        self.engines.close()
        assert self._end_reason is not None  # The time limit guarantees an end.
        return self._end_reason

    @property
    def view(self) -> ClusterView:
        """The controller's read-only view of the cluster state."""
        return self._controller.view

    @property
    def controller(self) -> Controller:
        """The controller that makes this run's scheduling decisions."""
        return self._controller

    def resume_at(self, version: WeightVersion) -> None:
        """Start from the given weight version, as a resumed real run does. Call this before `run`."""
        self.first_version = version
        self._trainer.resume_at(version)
        if self._evaluator is not None:
            self._evaluator.last_version = version

    def evaluation_metrics(self) -> dict[str, float]:
        """Return the metrics of the run's passes over the evaluation set, if any. Call this after `run`.

        As in a real run, the passes before the first train step and after the last do not count toward the
        run's time.
        """
        if self._evaluator is None:
            return {}
        outside_s = 2 * _evaluation_alone_s(self._backend, self._config)
        return self._evaluator.metrics() | {"evaluation_outside_s": outside_s}

    def done(self) -> Done:
        """Return the work that the run completed, for computing makespan bounds. Call this after it ends."""
        counters = [engine.counters for r in self.engines.replicas.values() for _, _, engine in r.totals]
        num_resumed = self.engines.num_cut_short + sum([c.num_preemptions for c in counters])
        steps, streamed_s = tuple(self._trainer.steps), tuple(self._trainer.streamed_s)
        return Done(self._environment.num_finished, steps, num_resumed, streamed_s)

    def _begin(self) -> None:
        # Replicas exist from the start, so their events precede any that `RunStarted` triggers.
        self._events.begin(self._run_started(), self.engines.boot)
        self._faults.schedule()
        self._source.start_pushing()
        if self._config.metrics_period_s > 0:
            self._poll_metrics()
        watch_time(
            self.clock,
            self._config.max_sim_s,
            lambda: self.view.count(Place.TRAINED),
            lambda: self._end(EndReason.TIME_LIMIT),
        )

    def _run_started(self) -> ev.RunStarted:
        backend, cluster = self._backend, self._backend.cluster
        if cluster is None:
            return ev.RunStarted(
                self._source.supply,
                train_layout=backend.train_layout,
                colocated=backend.colocated,
                dedicated_replicas=backend.dedicated_replicas,
            )
        return ev.RunStarted(
            self._source.supply,
            self._trainer.published_version,
            cluster.num_nodes,
            cluster.gpus_per_node,
            cluster.train_layout,
            cluster.node_gpus,
            backend.colocated,
            backend.dedicated_replicas,
        )

    def _check_end(self, event: ev.Event) -> None:
        """End the run if it has finished or stalled. `event` is the last event that was handled.

        This is called only when the run may be over (`Controller.is_at_rest`) and no event is queued.
        """
        polled = isinstance(event, ev.MetricsSampled)
        reason = self._controller.end_reason()
        # With polling, a policy may be waiting for the next poll, so only a poll with no effect is a stall.
        if reason is None and (polled or not self._config.metrics_period_s) and self._controller.is_stalled():
            reason = EndReason.STALLED
        if reason is not None:
            self._end(reason)

    def stop(self, reason: EndReason) -> None:
        """End the run as soon as the current event is handled."""
        self.clock.call_later(0, lambda: self._end(reason))

    def _end(self, reason: EndReason) -> None:
        if self._end_reason is None:
            self._end_reason = reason
            self.clock.halt()
            self._events.end(reason)

    def _poll_metrics(self) -> None:
        self.emit(self.engines.sample())
        if self._on_progress is not None:
            self._on_progress(to_seconds(self.clock.now))
        self.clock.call_later(to_ticks(self._config.metrics_period_s), self._poll_metrics)


class SimPlanner:
    """Runs the plan solver immediately, and delivers its result after a fixed simulated delay.

    The solver's wall-clock time is ignored, so runs are reproducible byte for byte.

    Args:
        solve: The solver, or None if the experiment does no planning.
        solve_s: The simulated seconds that each solve takes.
    """

    def __init__(self, clock: Clock, solve: Solve | None, solve_s: float, emit: Emit) -> None:
        self._clock = clock
        self._solve = solve
        self._solve_s = solve_s
        self._emit = emit

    def solve(self, action_id: ActionId, action: SolvePlan) -> None:
        """Solve for a resource plan, and emit `PlanReady`, or `ActionFailed` if there is no solver or plan."""
        if self._solve is None:
            self._emit(ActionFailed(action_id, FailureKind.REFUSED, "this run has no solver"))
            return
        try:
            answer = self._solve(action).event(action_id, self._solve_s)
        except UserError as error:
            answer = ActionFailed(action_id, FailureKind.REFUSED, str(error))
        self._clock.call_later(to_ticks(self._solve_s), lambda: self._emit(answer))


def merged(chunk: Chunk, max_turns: int, timeout_s: float) -> Chunk:
    """Return a batch of trajectories with consecutive turns merged, to make simulating them faster.

    Args:
        max_turns: The most turns that a trajectory keeps, at least 2. Multi-agent workloads keep all their turns.
        timeout_s: The tool timeout, which caps each call before the latencies are summed.
    """
    if chunk.turns_back is not None:  # The calls of several agents have no common context.
        return replace(chunk, tool_latency_s=np.minimum(chunk.tool_latency_s, timeout_s))
    counts = np.diff(chunk.first_turn)
    turn = np.arange(chunk.num_turns) - np.repeat(chunk.first_turn[:-1], counts)
    part = turn * (max_turns - 1) // np.maximum(np.repeat(counts, counts) - 1, 1)
    begins = np.flatnonzero((turn == 0) | (part != np.roll(part, 1)))
    ends = np.append(begins[1:], chunk.num_turns) - 1

    def sums(values: np.ndarray) -> np.ndarray:
        return np.add.reduceat(values, begins)

    prompts, outputs = chunk.prompt_tokens, chunk.output_tokens
    output = sums(outputs)
    mean_context = sums(outputs * (prompts + outputs / 2)) / output
    prompt = np.rint(mean_context - output / 2).astype(np.int64)
    # If the context shrinks between turns, this prompt may fall outside the original turns' range.
    longest = np.maximum.reduceat(prompts + outputs, begins)
    prompt = np.maximum(np.minimum(prompt, longest - output), prompts[begins])
    rewritten = sums(np.where(turn > 0, np.roll(prompts + outputs, 1) - chunk.prefix_tokens, 0))
    kept = np.clip(np.roll(prompt + output, 1) - rewritten, 0, prompt)
    return replace(
        chunk,
        first_turn=np.searchsorted(begins, chunk.first_turn),
        prompt_tokens=prompt,
        output_tokens=output,
        prefix_tokens=np.where(turn[begins] == 0, chunk.prefix_tokens[begins], kept),
        tool=chunk.tool[ends],
        tool_latency_s=sums(np.minimum(chunk.tool_latency_s, timeout_s)),
        tool_status=chunk.tool_status[ends],
        payload_tokens=sums(chunk.payload_tokens),
    )
