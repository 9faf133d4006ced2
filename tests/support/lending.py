"""The planning policy of runs, told how many replicas to borrow, in a world whose actions the test ends."""

from dataclasses import dataclass, field
from types import SimpleNamespace

from libra.controller import Controller
from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, ReplicaStatus, Supply, WeightVersion
from libra.cost.training.layout import TrainLayout
from libra.planner.config import PlannerConfig
from libra.planner.elastic.pool import BorrowSignal
from libra.policies.admission import AdmissionConfig
from libra.policies.recovery import RecoveryConfig
from libra.policies.replanning.lending import Lending
from libra.policies.replanning.replan import Replan, ReplanConfig
from libra.policies.train_loop import TrainLoopConfig
from tests.support import small_plans
from tests.support.costs import round_cost
from tests.support.fake_backend import FakeWorld, controller, policies, ready, rng
from tests.support.gpu_backend import COSTS

REPLICAS = (4, 2, 2)
"""TP degrees of replicas 0 to 2, which lie on node 0."""
TRAINER = (0, 4)
"""GPUs of the trainer on each node."""


def layout(dp: int, tp: int = 1) -> tuple[int, ...]:
    """Of a trainer."""
    return (tp, 1, 1, dp, 1, 1, 8192)


CHANGES = (act.DrainReplica, act.StopReplica, act.StartReplica, act.ResizeTrainer)
"""Actions that change the cluster."""


@dataclass
class Told:
    """In the place of `libra.policies.replanning.lending.Borrower`. wants: trainer replicas on loan."""

    wants: int = 0
    planned_train_gpus: int = 0
    in_last_steps: bool = False
    problem = SimpleNamespace(cycle=SimpleNamespace(num_steps=1))  # Each step has a batch of its own.

    def signal(self, step, pool, sizes, pressure, view, *, settled):
        ready = [r for r in view.replicas.values() if r.status is ReplicaStatus.READY]
        live = [r.replica_id for r in sorted(ready, key=lambda r: (r.tp, r.replica_id))]
        return BorrowSignal(step, self.wants, f"{self.wants} are wanted"), live

    def counts_down(self, view):
        return self.in_last_steps

    def last_batches(self, view):
        return []


def planning(total_steps: int = 100, drain_s: float = 100.0, **settings) -> Replan:
    """Lends after every train step, and looks for plans only where `enabled` is set.

    drain_s: for so long it pays to wait for the turns of any replica.
    """
    usual = {"elastic_hybrid_planning_enabled": True, "warmup_steps": 0, "min_history_size": 1}
    config = PlannerConfig(**usual | {"correct_by_measured_steps": False} | settings)  # No time passes here.
    replan = Replan(
        ReplanConfig(global_resource_planner=config, total_steps=total_steps, max_concurrent_rollouts=4),
        rng(),
        costs={1: round_cost(), 4: round_cost(tp=4)},
        transitions=COSTS,
        train_layout=TrainLayout(dp=sum(TRAINER)),
        problem=small_plans.problem(),
    )
    replan._borrower = Told()
    drains = replan._drains
    replan._drains = lambda view: {r: waits._replace(until_s=drain_s) for r, waits in drains(view).items()}
    return replan


@dataclass
class LendingWorld(FakeWorld):
    """See the module. planner: the policy."""

    planner: Replan = field(default_factory=planning)

    @classmethod
    def begin(
        cls,
        planner: Replan,
        *,
        tp: int = 1,
        total_steps: int = 100,
        num_groups: int = 100,
        max_restarts: int = 1000,
    ) -> "LendingWorld":
        """The planner stands between the trainer's loop and admission, as in runs. tp: of the trainer."""
        recovery, training, *others = policies(
            admission=AdmissionConfig(
                batch_size=2, n_samples=2, max_concurrent_rollouts=4, prefetch_trajectories=2
            ),
            training=TrainLoopConfig(batch_size=2, n_samples=2, total_steps=total_steps),
            recovery=RecoveryConfig(max_restarts=max_restarts),
        )
        core: Controller = controller(recovery, training, planner, *others, total_steps=total_steps)
        backend = cls(core, num_groups=num_groups, turns=1, planner=planner)
        trainer = layout(sum(TRAINER) // tp, tp)
        backend.send(ev.RunStarted(Supply.PULL, WeightVersion(0), len(TRAINER), 8, trainer, TRAINER))
        for replica, degree in enumerate(REPLICAS):
            backend.send(ready(replica, degree))
        return backend

    @property
    def lending(self) -> Lending:
        """What leads the loans."""
        return self.planner._changes.lending

    @property
    def states(self) -> list[str]:
        """Of all loans, by age."""
        return [str(loan.state) for loan in self.lending.pool.loans.values()]

    def want(self, num: int) -> None:
        """From the next train step on, so many."""
        self.planner._borrower.wants = num

    def train(self, num_steps: int = 1) -> None:
        """Let everything but changes of the cluster go on until so many more steps have ended."""
        until = self.version + num_steps
        while self.version < until:
            able = [
                i for i in self.able() if type(self.pending[i]) not in (*CHANGES, act.SetTimer, act.SolvePlan)
            ]
            if able:
                self.end(able[0])
            else:
                self.return_tool(next(iter(self.in_tool)))

    def one(self, kind: type) -> act.ActionId:
        """The pending action of this type that was asked for first."""
        return self.of(kind)[0][0]

    def fail(self, kind: type, what: FailureKind) -> None:
        """And its failure."""
        self.send(ev.ActionFailed(self.one(kind), what, "out of luck"))
