"""The simulator's driver: owns the clock, builds the simulated world of a run, and sees to its end.

Events pass through `sim.model.event_loop`.
"""

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from math import inf

from libra.controller import Controller
from libra.core import events as ev
from libra.core.ids import EndReason, ReplicaId, WeightVersion
from libra.core.ports import Emit, Ports, Solve
from libra.core.step import Step
from libra.core.views import ClusterView
from libra.cost.training._shared_prompts import Group
from libra.workloads._real_job import EpisodeSlots
from libra.workloads.table import Chunk, WorkloadSource
from sim.model.bounds import Done, WorkColumns
from sim.model.clock import Clock, to_seconds, to_ticks
from sim.model.config import SimConfig
from sim.model.event_loop import EventLoop, SimClockPort
from sim.model.world._evaluation import EvaluationPlan, SimEvaluator
from sim.model.world._group_reward import GroupReward, score_group
from sim.model.world._merged_turns import merged
from sim.model.world._prompts import GroupPrompts
from sim.model.world._slots import SlotQueues
from sim.model.world.engines import SimEngines
from sim.model.world.environment import SimEnvironment
from sim.model.world.episodes import ChunkLists, Episode
from sim.model.world.faults import ReplicaFaults, ToolFaults
from sim.model.world.migrations import KvPrice
from sim.model.world.plan import Cluster, ReplicaPlan, TrainerPlan
from sim.model.world.planner import SimPlanner
from sim.model.world.source import SimSource
from sim.model.world.trainer import SimTrainer


@contextmanager
def rare_collections() -> Iterator[None]:
    """Let the cycle collector run a hundred times less often.

    A run keeps many live objects and makes few cycles; at the default threshold the collector walks them all
    every few hundred events, which costs up to a tenth of the run.
    """
    before = gc.get_threshold()
    gc.set_threshold(70_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)


@dataclass(frozen=True, slots=True)
class World:
    """What the simulated cluster is made of.

    cluster: None where nothing is known of it but its parts; then these stay as they are. solve: finds plans; None
    where nobody does. colocated: the trainer uses the GPUs of all replicas but `dedicated_replicas`. train_part_s,
    train_shared_s: see `TrainerPlan`. train_layout: of the trainer, where there is no `cluster`. broadcasts: weight
    loads need the trainer, so they take turns with its steps. skips_equal_rewards: `train_shared_s` does not get the
    groups whose rewards are all equal. slots: of tools and rewards; None where all run at once.
    max_prompts: the workload ends after this many groups.
    """

    replicas: list[ReplicaPlan]
    train_step_s: Callable[[int, int], float]
    publish_s: float
    workload: WorkloadSource
    seed: int
    kv_price: KvPrice | None = None
    cluster: Cluster | None = None
    solve: Solve | None = None
    colocated: bool = False
    dedicated_replicas: tuple[ReplicaId, ...] = ()
    train_part_s: Callable[[Sequence[int], int, bool], float] | None = None
    train_layout: tuple[int, ...] = ()
    broadcasts: bool = False
    train_shared_s: Callable[[Sequence[Group], int, bool, bool], float] | None = None
    skips_equal_rewards: bool = False
    slots: EpisodeSlots | None = None
    evaluation: EvaluationPlan | None = None
    max_prompts: int | None = None

    def slot_queues(self, clock: Clock) -> SlotQueues | None:
        """Return the empty queues of one environment."""
        num_nodes = 1 if self.cluster is None else self.cluster.num_nodes
        return None if self.slots is None else SlotQueues(clock, self.slots, num_nodes)

    def group_prompts(self, view: ClusterView) -> GroupPrompts | None:
        if self.train_shared_s is None:
            return None
        return GroupPrompts(view, skips_equal_rewards=self.skips_equal_rewards)


def _evaluator(clock: Clock, world: World, config: SimConfig) -> SimEvaluator | None:
    if world.evaluation is None:
        return None
    queues = world.slot_queues(clock)

    def environment(episodes: dict[int, Episode], emit: Emit) -> SimEnvironment:
        return SimEnvironment(clock, episodes, config.tool_timeout_s, emit, queues)

    judge = partial(score_group, clock, queues, to_ticks(config.group_reward_s))
    return SimEvaluator(clock, world.evaluation, environment, judge if config.group_reward_s > 0 else None)


def _evaluation_alone_s(world: World, config: SimConfig) -> float:
    """Return how long an evaluation takes on engines that have nothing else to do."""
    clock = Clock()
    evaluator = _evaluator(clock, world, config)
    assert evaluator is not None
    version = WeightVersion(0)
    evaluator.engines = SimEngines(
        clock,
        config.engine,
        world.replicas,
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
    """One run. `record` is called with every step; `on_progress` now and then with the simulated time.

    episodes: where the live episodes are kept, for whoever built the controller with foresight of them.
    columns_of: a prompt's columns, where policies ask for any.
    """

    def __init__(
        self,
        controller: Controller,
        world: World,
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
        self._world = world
        queues = world.slot_queues(clock)
        judge = GroupReward(clock, controller.view, config.group_reward_s, record, queues)
        is_judged = config.group_reward_s > 0
        self._events = EventLoop(clock, controller, judge.on_step if is_judged else record, self._check_end)
        self.emit = judge.send = emit = self._events.emit
        episodes = {} if episodes is None else episodes
        merge = partial(merged, max_turns=config.merged_turns, timeout_s=config.tool_timeout_s)
        timeout_s = inf if config.merged_turns else config.tool_timeout_s  # Merging applies it to each call.
        self._environment = SimEnvironment(
            clock, episodes, timeout_s, judge.emit if is_judged else emit, queues
        )
        self._cluster = world.cluster
        self._colocated, self._dedicated = world.colocated, world.dedicated_replicas
        self._train_layout = world.train_layout
        trainer = TrainerPlan(world.train_step_s, world.publish_s, world.train_part_s, world.train_shared_s)
        self._prompts = world.group_prompts(controller.view)
        self._trainer = SimTrainer(clock, trainer, emit, world.cluster, self._prompts, controller.view)
        self._evaluator = evaluator = _evaluator(clock, world, config)
        self.engines = SimEngines(
            clock,
            config.engine,
            world.replicas,
            episodes,
            emit if evaluator is None else partial(evaluator.observe, emit),
            self._environment.after_turn,
            lambda: self._trainer.published_version,
            world.kv_price,
            world.cluster,
            broadcast=self._trainer.broadcast if world.broadcasts else None,
        )
        if evaluator is not None:
            evaluator.engines, self._trainer.hold_end = self.engines, evaluator.when_over
        self.engines.serves_aborts = config.host != "verl"
        block_size = world.replicas[0].spec.block_size
        tool_faults = ToolFaults(config.faults.slow_tool, world.seed)
        self.work = WorkColumns(timeout_s)
        self._source = SimSource(
            clock,
            world.workload,
            episodes,
            block_size,
            tool_faults,
            emit,
            self._on_open,
            controller.view.groups,
            columns_of,
            world.max_prompts,
            merge if config.merged_turns else None,
        )
        self._faults = ReplicaFaults(clock, config.faults, world.seed, self.engines)
        self._events.ports = Ports(
            self._source,
            self._environment,
            self.engines,
            self._trainer,
            SimPlanner(clock, world.solve, config.solve_s, emit),
            SimClockPort(clock, emit),
        )

    def _on_open(self, chunk: Chunk, columns: ChunkLists) -> None:
        self.work.add(chunk, columns)
        if self._prompts is not None:
            self._prompts.add(chunk)

    def run(self) -> EndReason:
        """Simulate to the end of the run and return why it ended."""
        with rare_collections():
            self._begin()
            if self._end_reason is None:
                self.clock.run()
        self.engines.close()
        assert self._end_reason is not None  # the time limit was armed
        return self._end_reason

    @property
    def view(self) -> ClusterView:
        """What the controller knows."""
        return self._controller.view

    @property
    def controller(self) -> Controller:
        """What decides."""
        return self._controller

    def resume_at(self, version: WeightVersion) -> None:
        """Start with the weights of this train step, as a resumed real run does. Call it before `run`."""
        self.first_version = version
        self._trainer.resume_at(version)
        if self._evaluator is not None:
            self._evaluator.last_version = version

    def evaluation_figures(self) -> dict[str, float]:
        """Return the metrics of the run's evaluations, if it has any; call after its end.

        As in a real run's record, those before the first step and after the last are outside the run's clock.
        """
        if self._evaluator is None:
            return {}
        outside_s = 2 * _evaluation_alone_s(self._world, self._config)
        return self._evaluator.figures() | {"evaluation_outside_s": outside_s}

    def done(self) -> Done:
        """What the run got done; call after its end."""
        counters = [engine.counters for r in self.engines.replicas.values() for _, _, engine in r.totals]
        num_resumed = self.engines.num_cut_short + sum([c.num_preemptions for c in counters])
        steps, streamed_s = tuple(self._trainer.steps), tuple(self._trainer.streamed_s)
        return Done(self._environment.num_finished, steps, num_resumed, streamed_s)

    def _begin(self) -> None:
        # Replicas are there when the run begins: their events come before what the first one leads to.
        self._events.begin(self._run_started(), self.engines.boot)
        self._faults.schedule()
        self._source.start_pushing()
        if self._config.metrics_period_s > 0:
            self._clock_sample()
        self.clock.call_later(to_ticks(self._config.max_sim_s), lambda: self._end(EndReason.TIME_LIMIT))

    def _run_started(self) -> ev.RunStarted:
        cluster = self._cluster
        if cluster is None:
            return ev.RunStarted(
                self._source.supply,
                train_layout=self._train_layout,
                colocated=self._colocated,
                dedicated_replicas=self._dedicated,
            )
        return ev.RunStarted(
            self._source.supply,
            self._trainer.published_version,
            cluster.num_nodes,
            cluster.gpus_per_node,
            cluster.train_layout,
            cluster.node_gpus,
            self._colocated,
            self._dedicated,
        )

    def _check_end(self, event: ev.Event) -> None:
        """Nothing is under way after this event."""
        polled = isinstance(event, ev.MetricsSampled)
        reason = self._controller.end_reason()
        # Where replicas are polled, a policy may wait for the next poll: only one that leads to nothing is a stall.
        if reason is None and (polled or not self._config.metrics_period_s) and self._controller.is_stalled():
            reason = EndReason.STALLED
        if reason is not None:
            self._end(reason)

    def _end(self, reason: EndReason) -> None:
        if self._end_reason is None:
            self._end_reason = reason
            self.clock.halt()
            self._events.end(reason)

    def _clock_sample(self) -> None:
        self.emit(self.engines.sample())
        if self._on_progress is not None:
            self._on_progress(to_seconds(self.clock.now))
        self.clock.call_later(to_ticks(self._config.metrics_period_s), self._clock_sample)
