"""The controller under any order of events: invariants hold after each, and every run can come to its end."""

from functools import partial

import hypothesis.strategies as st
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import EndReason, FailureKind, NodeId, Place, ReplicaId, ReplicaStatus, ToolStatus
from libra.policies.admission import AdmissionConfig
from libra.policies.over_provision import OverProvisionConfig, TailBatchingConfig
from libra.policies.recovery import RecoveryConfig
from libra.policies.routing.buckets import Bucket
from libra.policies.routing.cmlfq import Cmlfq, CmlfqConfig
from libra.policies.routing.cmlfq_cost import CmlfqCost, CmlfqCostConfig
from libra.policies.routing.la_mlfq import LaMlfq, LaMlfqConfig
from libra.policies.routing.length_baselines import (
    IdTurn,
    IdTurnConfig,
    LengthAware,
    LengthAwareConfig,
    LengthThresholds,
)
from libra.policies.routing.load_balance import LoadBalance, LoadBalanceConfig
from libra.policies.routing.srpt import Srpt, SrptConfig
from libra.policies.train_loop import TrainLoopConfig
from tests.support.costs import copying, round_cost
from tests.support.defects import Dropper
from tests.support.examples import examples
from tests.support.fake_backend import FakeWorld, controller, data_parallel, policies, rng
from tests.support.migrating import CacheMover, CacheMoverConfig, Mover, Rebalancer, RebalancerConfig
from tests.support.planning import Planner

BUCKETS = (Bucket("short", (1,), 10), Bucket("medium", (2,), 20), Bucket("long", (4,), 1000))


def cmlfq(**settings) -> Cmlfq:
    buckets = Bucket("short", (1,), 15), Bucket("long", (2, 4), 100)
    return Cmlfq(
        CmlfqConfig(
            cmlfq_buckets=buckets,
            cmlfq_level_tokens=(10,),
            cmlfq_ageing_s=3.0,
            cmlfq_rebuild_interval=2,
            cmlfq_min_support=1,
            max_queue_length=2,
            **{"cmlfq_spill_ratio": 1.25, "cmlfq_predict_start": True} | settings,
        ),
        rng(),
    )


ROUTERS = {
    "least": lambda: LoadBalance(LoadBalanceConfig(max_queue_length=100), rng()),
    "least_turns": lambda: LoadBalance(LoadBalanceConfig(sticky=False, max_queue_length=100), rng()),
    "round_robin": lambda: LoadBalance(
        LoadBalanceConfig(load_balance_strategy="round_robin", max_queue_length=2), rng()
    ),
    "weighted": lambda: LoadBalance(
        LoadBalanceConfig(load_balance_strategy="weighted", max_queue_length=3), rng()
    ),
    "length_aware": lambda: LengthAware(LengthAwareConfig(rule="input_tokens", max_queue_length=2), rng()),
    "predicted_length": lambda: LengthAware(
        LengthAwareConfig(length_thresholds=LengthThresholds(10, 20, 30), max_queue_length=2), rng()
    ),
    "la_mlfq": lambda: LaMlfq(
        LaMlfqConfig(la_mlfq_buckets=BUCKETS, la_mlfq_migration_threshold=1, max_queue_length=2), rng()
    ),
    "id_turn": lambda: IdTurn(IdTurnConfig(id_turn_buckets=BUCKETS, max_queue_length=2), rng()),
    "srpt": lambda: Srpt(SrptConfig(max_queue_length=2), rng()),
    "longest": lambda: Srpt(SrptConfig(order="longest", rebalance_ratio=1.0, max_queue_length=1), rng()),
    "cmlfq": lambda: cmlfq(enable_fallback=True),
    "cmlfq_alone": lambda: cmlfq(enable_fallback=False),
    "cmlfq_cost": lambda: CmlfqCost(
        CmlfqCostConfig(), rng(), costs={1: round_cost(), 4: round_cost(tp=4)}, evidence=()
    ),
    "cache_mover": lambda: CacheMover(
        CacheMoverConfig(), rng(), {1: round_cost(), 4: round_cost(tp=4)}, copying()
    ),
    "rebalancer": lambda: Rebalancer(RebalancerConfig(), rng()),
}


ADMISSIONS = {
    "gates": AdmissionConfig,
    "carry": partial(OverProvisionConfig, over_provision_factor=1.5),
    "drop": partial(OverProvisionConfig, over_provision_factor=2.0, surplus="drop"),
    "tail": partial(TailBatchingConfig, tail_quantile=0.5),
}


FIRST = (1, 2, 4)
"""Replicas 0 to 2, by TP degree: they are there at the start, on node 0, and at the end."""
TRAINER = (0, 4)
"""GPUs of the trainer on each node at the start, and at the end."""


class ControllerMachine(RuleBasedStateMachine):
    """Random worlds against the usual policies; the controller recounts its state after every event."""

    @initialize(
        router=st.sampled_from(sorted(ROUTERS)),
        bound=st.integers(0, 3),
        samples=st.integers(1, 3),
        groups=st.integers(1, 8),
        groups_per_step=st.integers(1, 3),
        concurrent=st.integers(1, 8),
        partial=st.booleans(),
        on_stale=st.sampled_from(["wait", "drop"]),
        reload=st.sampled_from(["parallel", "serial"]),
        sync=st.integers(1, 3),
        steps=st.integers(1, 6),
        training=st.booleans(),
        turns=st.integers(1, 3),
        early_tokens=st.booleans(),
        admission=st.sampled_from(sorted(ADMISSIONS)),
    )
    def begin(
        self,
        router,
        bound,
        samples,
        groups,
        groups_per_step,
        concurrent,
        partial,
        on_stale,
        reload,
        sync,
        steps,
        training,
        turns,
        early_tokens,
        admission,
    ) -> None:
        self.bound = max(bound, sync - 1, 1 if admission == "carry" else 0)
        self.concurrent = concurrent
        shared = {
            "training": training,
            "batch_size": samples * groups_per_step,
            "n_samples": samples,
            "max_head_offpolicyness": self.bound,
            "partial_rollout": partial,
        }
        parts = policies(
            ROUTERS[router](),
            ADMISSIONS[admission](max_concurrent_rollouts=concurrent, prefetch_trajectories=2, **shared),
            TrainLoopConfig(
                on_stale=on_stale,
                total_steps=steps,
                sync_interval=sync,
                rollout_weight_reload_strategy=reload,
                **shared,
            ),
            RecoveryConfig(max_restarts=1000),
        )
        self.dropper = Dropper()
        self.mover = Mover()
        self.planner = Planner()
        core = controller(
            self.planner,
            self.dropper,
            self.mover,
            *parts,
            training=training,
            total_steps=steps,
            bound=self.bound,
        )
        self.backend = FakeWorld(
            core, num_groups=groups, group_size=samples, turns=turns, early_tokens=early_tokens
        )
        self.backend.start(FIRST, node_gpus=TRAINER if training else (0, 0))

    def over(self) -> bool:
        return self.backend.controller.end_reason() is not None

    @precondition(lambda self: self.backend.able() and not self.over())
    @rule(data=st.data())
    def end_something(self, data) -> None:
        self.backend.end(data.draw(st.sampled_from(sorted(self.backend.able()))))

    @precondition(lambda self: self.backend.in_tool and not self.over())
    @rule(data=st.data(), status=st.sampled_from(ToolStatus))
    def return_from_tool(self, data, status) -> None:
        self.backend.return_tool(data.draw(st.sampled_from(sorted(self.backend.in_tool))), status)

    @precondition(lambda self: self.backend.of(act.SubmitTurn) and not self.over())
    @rule(data=st.data(), kind=st.sampled_from(FailureKind), tokens=st.integers(0, 5))
    def fail_a_turn(self, data, kind, tokens) -> None:
        action_id, _ = data.draw(st.sampled_from(self.backend.of(act.SubmitTurn)))
        self.backend.fail_turn(action_id, kind, tokens)

    @precondition(lambda self: not self.over())
    @rule(data=st.data())
    def fail_an_action(self, data) -> None:
        able = [
            i
            for kind in (
                act.StartTrainStep,
                act.PublishWeights,
                act.LoadWeights,
                act.StartReplica,
                act.StartTrajectory,
                act.MigrateTrajectory,
                act.ResizeTrainer,
                act.SolvePlan,
                act.DrainReplica,
            )
            for i, _ in self.backend.of(kind)
        ]
        if able:
            self.backend.send(ev.ActionFailed(data.draw(st.sampled_from(able)), FailureKind.TIMEOUT, "late"))

    @precondition(lambda self: not self.over())
    @rule(data=st.data())
    def lose_a_replica(self, data) -> None:
        up = sorted(self.backend.controller.view.replicas.keys() - self.backend.down)
        if up:
            self.backend.lose(data.draw(st.sampled_from(up)))

    def change(self, action: act.Action) -> None:
        """As a policy may that applies a plan."""
        self.planner.told.append(action)
        self.backend.send(ev.MetricsSampled((), (), (), ()))

    @precondition(lambda self: not self.over())
    @rule(node=st.integers(0, 1), tp=st.integers(1, 4))
    def start_a_new_replica(self, node, tp) -> None:
        """3 is a degree that no router has heard of."""
        view = self.backend.controller.view
        if view.free_gpus[node] >= tp:
            self.change(act.StartReplica(ReplicaId(len(view.replicas)), tp, NodeId(node), "told to"))

    @precondition(lambda self: not self.over())
    @rule(data=st.data(), kind=st.sampled_from([act.DrainReplica, act.StopReplica]))
    def take_a_replica_away(self, data, kind) -> None:
        able = {
            ReplicaStatus.READY: True,
            ReplicaStatus.DRAINING: kind is act.StopReplica,
            ReplicaStatus.DRAINED: kind is act.StopReplica,
        }
        replicas = self.backend.controller.view.replicas
        some = [i for i, replica in replicas.items() if able.get(replica.status)]
        if kind is act.StopReplica:  # down, but not by request: it shall stay so
            down = (ReplicaStatus.LOST, ReplicaStatus.STOPPED)
            some += [i for i, replica in replicas.items() if replica.status in down and replica.wanted]
        if some:
            self.change(kind(data.draw(st.sampled_from(sorted(some))), "told to"))

    @precondition(lambda self: not self.over())
    @rule(data=st.data())
    def resize_the_trainer(self, data) -> None:
        view = self.backend.controller.view
        if sum(view.trainer.node_gpus) and not view.trainer.resizing:
            most = [has + free for has, free in zip(view.trainer.node_gpus, view.free_gpus, strict=True)]
            node_gpus = data.draw(st.tuples(*[st.integers(0, count) for count in most]).filter(any))
            self.change(act.ResizeTrainer(data_parallel(sum(node_gpus)), node_gpus, "told to"))

    @precondition(lambda self: not self.over())
    @rule(count=st.integers(0, 3))
    def ask_for_a_plan(self, count) -> None:
        layout = self.backend.controller.view.trainer.layout
        columns = [(7,) * count] * 4
        self.change(act.SolvePlan(*columns, (0.5,) * count, layout, FIRST[::-1], "told to"))

    @precondition(lambda self: self.backend.controller.view.trajectories and not self.over())
    @rule(data=st.data(), starting=st.booleans())
    def drop_something(self, data, starting) -> None:
        """As a policy of somebody's may, at a poll. Starts under way are rare, so half of the drops aim at one."""
        live = self.backend.controller.view.trajectories
        able = [i for i in live if live[i].place is Place.STARTING] if starting else []
        self.dropper.told.append(data.draw(st.sampled_from(sorted(able or live))))
        self.backend.send(ev.MetricsSampled((), (), (), ()))

    @precondition(lambda self: self.backend.controller.view.trajectories and not self.over())
    @rule(data=st.data(), source=st.integers(0, 2), further=st.integers(1, 2))
    def move_something(self, data, source, further) -> None:
        """As a policy may that is no router: also what waits for room, and to where it is not resident."""
        live = self.backend.controller.view.trajectories
        able = [i for i in live if live[i].place in (Place.READY, Place.IN_TOOL)]
        trajectory = data.draw(st.sampled_from(sorted(able or live)))
        if live[trajectory].replica_id >= 0:
            source = live[trajectory].replica_id
        self.mover.told.append((trajectory, source, (source + further) % 3))
        self.backend.send(ev.MetricsSampled((), (), (), ()))

    @precondition(lambda self: not self.over())
    @rule(later=st.floats(0, 10))
    def time_passes(self, later) -> None:
        self.backend.now += later
        self.backend.send(ev.MetricsSampled((), (), (), ()))

    @precondition(lambda self: not self.over())
    @rule(counts=st.lists(st.tuples(st.integers(0, 3), st.integers(0, 3)), max_size=4))
    def other_routers_load_the_replicas(self, counts) -> None:
        resident, turns = zip(*counts, strict=True) if counts else ((), ())
        self.backend.send(ev.PeerLoadsSampled(tuple(map(ReplicaId, range(len(counts)))), resident, turns))

    @rule()
    def wait(self) -> None:
        """Nothing happens; there is always something that a machine may do."""

    @invariant()
    def gates_hold(self) -> None:
        if hasattr(self, "backend"):
            assert self.backend.controller.view.num_active <= self.concurrent

    @invariant()
    def no_trained_token_is_too_old(self) -> None:
        """I5 by the world's own account of what made each token."""
        if hasattr(self, "backend"):
            assert max(self.backend.lags, default=0) <= self.bound

    @invariant()
    def no_gpu_has_two_owners(self) -> None:
        """I11 by an account of its own: what is up, starting or asked for, against the size of a node."""
        if hasattr(self, "backend"):
            used = self.backend.used_gpus()
            assert [8 - count for count in used] == list(self.backend.controller.view.free_gpus)
            assert max(used) <= 8

    def restore_the_plan(self) -> None:
        """Routers with a bucket for a TP degree wait for replicas that have it, and nobody else brings them back."""
        backend, view = self.backend, self.backend.controller.view
        for kind in (act.StartReplica, act.DrainReplica, act.StopReplica, act.ResizeTrainer):
            for action_id, action in backend.of(kind):
                if action_id in backend.pending:
                    for turn_id, turn in backend.of(act.SubmitTurn):
                        if kind is act.DrainReplica and turn.replica_id == action.replica_id:
                            backend.fail_turn(turn_id, FailureKind.ABORTED)
                    backend.end(action_id)
        for i, replica in list(view.replicas.items()):
            if replica.status in (ReplicaStatus.READY, ReplicaStatus.DRAINED) and i >= len(FIRST):
                self.change(act.StopReplica(i, "back to the first plan"))
                backend.end(backend.of(act.StopReplica)[0][0])
        if sum(view.trainer.node_gpus) and view.trainer.node_gpus != TRAINER:
            self.change(act.ResizeTrainer(data_parallel(sum(TRAINER)), TRAINER, "back to the first plan"))
            backend.end(backend.of(act.ResizeTrainer)[0][0])
        for i, tp in enumerate(FIRST):
            if view.replicas[i].status is ReplicaStatus.DRAINED:
                self.change(act.StopReplica(i, "to start again"))
                backend.end(backend.of(act.StopReplica)[0][0])
            if view.replicas[i].status is not ReplicaStatus.READY:
                self.change(act.StartReplica(i, tp, NodeId(0), "back to the first plan"))

    def teardown(self) -> None:
        """From wherever the machine stopped, a world that works again brings the run to its end."""
        if not hasattr(self, "backend"):
            return
        view = self.backend.controller.view
        if not self.over():
            self.restore_the_plan()
        self.backend.send(ev.PeerLoadsSampled((), (), ()))  # room that others hold is given back in the end
        reason = self.backend.run_to_end()
        self.no_trained_token_is_too_old()
        assert reason in (EndReason.COMPLETED, EndReason.STEPS_DONE), {p: view.count(p) for p in Place}
        if reason is EndReason.COMPLETED:
            arrived = self.backend.next_group * self.backend.group_size
            assert view.count(Place.TRAINED) + view.count(Place.DROPPED) == arrived


ControllerMachine.TestCase.settings = settings(
    max_examples=examples(400), stateful_step_count=60, deadline=None, report_multiple_bugs=False
)
TestController = ControllerMachine.TestCase
