"""What runs on each GPU, by a world's own account: it refuses a second process on one, whoever sends it.

Also plans for hypothesis, and the costs that tests of transitions need.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

import hypothesis.strategies as st

from libra.config.schema import ClusterConfig
from libra.cost.hardware import find_gpu, find_model
from libra.cost.sync import SyncCost
from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import TransitionCost, TransitionCostConfig
from libra.planner.placement import Placement
from libra.planner.problem import Plan
from libra.planner.transition_steps import Change, Drain, Resize, Start, Stop

COSTS = TransitionCost(SyncCost(find_gpu("A800"), find_model("Qwen3-14B")))


def plan(train: int, *rollout_tp: int, tp: int = 1, **layout: int) -> Plan:
    """A plan with `train` GPUs for the trainer, all that TP leaves for DP."""
    model_gpus = tp * layout.get("pp", 1) * layout.get("cp", 1)
    return Plan(TrainLayout(tp=tp, dp=train // model_gpus, **layout), rollout_tp)


@st.composite
def plans(draw: st.DrawFn, cluster: ClusterConfig, smallest_tp: int = 1) -> Plan:
    """Any plan of powers of two that fits, often one that leaves no GPU idle."""
    room = cluster.num_gpus
    sizes = [tp for tp in (1, 2, 4, 8) if smallest_tp <= tp <= min(cluster.gpus_per_node, room // 2)]
    tp = draw(st.sampled_from(sizes))
    dp = draw(st.integers(1, (room - smallest_tp) // tp))
    left, rollout = room - tp * dp, list[int]()
    num_idle = draw(st.sampled_from([0, 0, smallest_tp, 4]))
    while left > (num_idle if rollout else 0) and left >= smallest_tp:
        rollout.append(draw(st.sampled_from([size for size in sizes if size <= left])))
        left -= rollout[-1]
    return Plan(TrainLayout(tp=tp, dp=dp), tuple(sorted(rollout, reverse=True)))


@dataclass
class GpuWorld:
    """See the module. running: the process on each GPU that has one."""

    running: dict[int, str] = field(default_factory=dict)

    def put(self, gpus: Iterable[int], process: str) -> None:
        """A process begins on these GPUs."""
        for gpu in gpus:
            assert gpu not in self.running, f"{process} meets {self.running[gpu]} on GPU {gpu}"
            self.running[gpu] = process

    def take(self, gpus: Iterable[int], process: str) -> None:
        """And ends."""
        for gpu in gpus:
            assert self.running.pop(gpu) == process

    @classmethod
    def of(cls, placement: Placement) -> "GpuWorld":
        """What runs where everything is as placed."""
        backend = cls()
        backend.put(placement.trainer, "trainer")
        for replica in placement.replicas:
            backend.put(replica.gpus, f"engine {replica.replica_id}")
        return backend

    def begin(self, change: Change) -> None:
        """A driver begins a step: what comes is there from now on."""
        match change:
            case Start(replica):
                self.put(replica.gpus, f"engine {replica.replica_id}")
            case Resize(before, after):
                self.put(set(after.gpus) - set(before.gpus), "trainer")
            case Drain(replica) | Stop(replica):
                assert {self.running.get(gpu) for gpu in replica.gpus} == {f"engine {replica.replica_id}"}

    def end(self, change: Change, *, done: bool) -> None:
        """And ends it: what goes is gone, or, if it failed, all is as before."""
        match change:
            case Start(replica) if not done:
                self.take(replica.gpus, f"engine {replica.replica_id}")
            case Stop(replica) if done:
                self.take(replica.gpus, f"engine {replica.replica_id}")
            case Resize(before, after):
                old, new = set(before.gpus), set(after.gpus)
                self.take(old - new if done else new - old, "trainer")
            case _:
                pass


def round_costs() -> TransitionCost:
    """Seconds that a person can add up: a start takes 10, a stop 1 a GPU, a joining trainer replica 5 and then 1 that
    all wait; leaving it takes 2, and restarting the trainer in another layout 11."""
    model = replace(find_model("Qwen3-14B"), num_layers=1, vocabulary=1, hidden=1, ffn=1, head_dim=1)
    transition = TransitionCostConfig(
        start_warm_s=10.0,
        start_tp_extra_s=0.0,
        sleep_per_gpu_s=1.0,
        join_boot_s=5.0,
        join_quorum_s=1.0,
        leave_s=2.0,
        checkpoint_fixed_s=3.0,
    )
    return TransitionCost(SyncCost(find_gpu("A800"), model), transition)
