"""The simulator put to the contract: its ports on one clock, without controller and driver."""

from collections.abc import Callable
from types import SimpleNamespace

from libra.core.ids import NodeId, ReplicaId, Supply
from libra.core.ports import Ports
from libra.cost.transitions import JoinTime
from sim.backend.config import SlowToolConfig
from sim.backend.driver import SimClockPort, SimPlanner
from sim.backend.engines import SimEngines
from sim.backend.environment import SimEnvironment
from sim.backend.episodes import Episode
from sim.backend.faults import ToolFaults
from sim.backend.plan import Cluster, ReplicaPlan, TrainerPlan
from sim.backend.source import SimSource
from sim.backend.trainer import SimTrainer
from sim.engine.base import CostTable
from sim.engine.clock import Clock, to_seconds, to_ticks
from sim.engine.spec import EngineSpec
from tests.contract import script
from tests.contract.harness import World

STEP_T = to_ticks(0.01)
LOAD_S, START_S, TRAIN_S, PUBLISH_S, NOTICE_S, COPY_S = 2.0, 3.0, 4.0, 1.0, 0.5, 0.6
JOIN_BOOT_S, JOIN_STALL_S, SOLVE_S = 6.0, 1.5, 0.4


class Trainers:
    """A trainer of twice the GPUs takes half the time."""

    def plan(self, numbers: tuple[int, ...]) -> TrainerPlan:
        return TrainerPlan(lambda tokens, number: TRAIN_S * 2 / numbers[3], PUBLISH_S)

    def resize(self, before: tuple[int, ...], after: tuple[int, ...], *, moves: bool) -> JoinTime:
        return JoinTime(JOIN_BOOT_S, JOIN_STALL_S)


class SimWorld(World):
    """`kind`: of the engine. A decode step takes 10 ms, so a first turn takes three seconds."""

    def __init__(self, kind: str, supply: Supply = Supply.PULL, *, kv_transfer: bool = True) -> None:
        super().__init__()
        self.clock = clock = Clock()
        episodes: dict[int, Episode] = {}
        environment = SimEnvironment(clock, episodes, script.TOOL_TIMEOUT_S, self.emit)
        trainers = Trainers()
        spec = EngineSpec(
            max_num_seqs=script.MAX_NUM_SEQS, max_model_len=script.MAX_MODEL_LEN, num_blocks=1_000
        )
        cost = CostTable(
            [STEP_T] * (script.MAX_NUM_SEQS + 1), [0] * (script.MAX_NUM_SEQS + 1), 0, STEP_T, 0, 0, 1
        )

        def replica(replica_id: int, tp: int, node_id: int) -> ReplicaPlan:
            times = to_ticks(LOAD_S), to_ticks(START_S)
            return ReplicaPlan(ReplicaId(replica_id), tp, NodeId(node_id), spec, cost, cost, *times)

        cluster = Cluster(2, 4, script.LAYOUT, (0, 2), replica, trainers)
        prompts = SimpleNamespace(lengths=lambda group_ids: [])  # The step time doesn't depend on them.
        view = SimpleNamespace(replicas_in=lambda status: ())
        trainer = SimTrainer(clock, trainers.plan(script.LAYOUT), self.emit, cluster, prompts, view)
        self.engines = SimEngines(
            clock,
            kind,
            [replica(i, 1, 0) for i in range(2)],
            episodes,
            self.emit,
            environment.after_turn,
            lambda: trainer.published_version,
            (lambda tokens, source, target: (10 * tokens, to_ticks(COPY_S))) if kv_transfer else None,
            cluster,
        )
        faults = ToolFaults(SlowToolConfig(), 0)
        self.source = SimSource(clock, script.Script(supply), episodes, spec.block_size, faults, self.emit)
        planner = SimPlanner(clock, script.solve, SOLVE_S, self.emit)
        timers = SimClockPort(clock, self.emit)
        self.ports = Ports(self.source, environment, self.engines, trainer, planner, timers)
        self.engines.boot()
        self.source.start_pushing()

    def run_until(self, predicate: Callable[[], bool]) -> None:
        while not predicate():
            assert self.clock.env.peek() < to_ticks(10_000), f"never; so far {self.events}"
            self.clock.env.step()

    def wait(self, seconds: float) -> None:
        if seconds > 0:
            self.clock.env.run(until=self.clock.now + to_ticks(seconds))

    def now_s(self) -> float:
        return to_seconds(self.clock.now)

    def die(self, replica_id: int) -> None:
        self.engines.lose(ReplicaId(replica_id), to_ticks(NOTICE_S))
