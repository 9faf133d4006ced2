"""Loans and changes of plans in any order of events: no GPU is lost or owned twice, and every run comes to its end.

The controller recounts all GPUs after each event (I11); the world keeps an account of its own.
"""

import hypothesis.strategies as st
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import EndReason, FailureKind, ReplicaStatus
from tests.support.examples import examples
from tests.support.lending import LendingWorld, layout, planning

PLANS = [(layout(4), (4, 2, 2)), (layout(4), (4, 4)), (layout(6), (4, 2)), (layout(2), (2, 2, 2, 2))]


class LendingMachine(RuleBasedStateMachine):
    """The planning policy of runs between the others, told how many replicas to borrow and which plans are best."""

    @initialize(
        enabled=st.booleans(),
        drain=st.booleans(),
        drain_s=st.sampled_from([100.0, 1.0, 0.0]),
        tp=st.sampled_from([1, 2, 4]),
        strategy=st.sampled_from(["diff", "restart_all", "cluster_swap"]),
        ttl=st.integers(1, 4),
    )
    def begin(self, enabled, drain, drain_s, tp, strategy, ttl) -> None:
        self.tp = tp
        planner = planning(
            drain_s=drain_s,
            enabled=enabled,
            plan_interval=2,
            reconfiguration_cost_s=0.0,
            runtime_online_replanning=False,
            runtime_drain_before_reconfigure=drain,
            runtime_rollout_reconfigure_strategy=strategy,
            elastic_hybrid_signal_ttl_steps=ttl,
        )
        self.backend = LendingWorld.begin(planner, tp=tp, total_steps=30, num_groups=40)

    def over(self) -> bool:
        return self.backend.controller.end_reason() is not None

    @precondition(lambda self: not self.over())
    @rule(num=st.integers(0, 8))
    def so_many_are_wanted(self, num) -> None:
        self.backend.want(num)

    @precondition(lambda self: not self.over())
    @rule(num=st.integers(1, 3))
    def the_trainer_trains(self, num) -> None:
        """While the cluster stays as it is, if anybody serves."""
        view = self.backend.controller.view
        if any(replica.status is ReplicaStatus.READY for replica in view.replicas.values()):
            self.backend.train(min(num, 30 - self.backend.version))

    @precondition(lambda self: self.backend.able() and not self.over())
    @rule(data=st.data())
    def something_ends(self, data) -> None:
        action_id = data.draw(st.sampled_from(sorted(self.backend.able())))
        if isinstance(self.backend.pending[action_id], act.SolvePlan):
            trainer, replicas = data.draw(st.sampled_from(PLANS))
            found = (self.tp, 1, 1, max(1, trainer[3] // self.tp), *trainer[4:])
            times = (1.0, 1.0, 0.5, 2.0, 0.5, 0.1)
            self.backend.send(ev.PlanReady(action_id, found, replicas, *times))
        else:
            self.backend.end(action_id)

    @precondition(lambda self: not self.over())
    @rule(data=st.data(), refused=st.booleans())
    def a_change_fails(self, data, refused) -> None:
        """A trainer may refuse for good; replicas that nobody would start again would end the run."""
        kinds = (act.ResizeTrainer, act.DrainReplica, act.StartReplica)
        able = [action_id for kind in kinds for action_id, _ in self.backend.of(kind)]
        if able:
            action_id = data.draw(st.sampled_from(able))
            refused = refused and isinstance(self.backend.pending[action_id], act.ResizeTrainer)
            kind = FailureKind.REFUSED if refused else FailureKind.TIMEOUT
            self.backend.send(ev.ActionFailed(action_id, kind, "out of luck"))

    @precondition(lambda self: not self.over())
    @rule(data=st.data())
    def a_replica_is_lost(self, data) -> None:
        up = sorted(self.backend.controller.view.replicas.keys() - self.backend.down)
        if up:
            self.backend.lose(data.draw(st.sampled_from(up)))

    @precondition(lambda self: not self.over())
    @rule(later=st.sampled_from([1.0, 50.0, 100.0]))
    def time_passes(self, later) -> None:
        self.backend.now += later
        self.backend.send(ev.MetricsSampled((), (), (), ()))

    @rule()
    def wait(self) -> None:
        """Nothing happens; there is always something that a machine may do."""

    @invariant()
    def no_gpu_has_two_owners(self) -> None:
        """What is up, starting or asked for, against the size of a node."""
        if hasattr(self, "backend"):
            used = self.backend.used_gpus()
            assert [8 - count for count in used] == list(self.backend.controller.view.free_gpus)

    @invariant()
    def loans_leave_the_core_alone(self) -> None:
        """The trainer has its own GPUs and those on loan, and nobody serves on these."""
        if hasattr(self, "backend") and self.backend.planner._changes is not None:
            lending, view = self.backend.lending, self.backend.controller.view
            if not self.backend.planner._changes.is_under_way:
                lent = [r for n in lending._training for r in lending.pool.loans[n].replicas]
                assert not {r.replica_id for r in lent} - self.backend.down
                core = sum(view.trainer.node_gpus) - sum(replica.tp for replica in lent)
                assert core == len(lending.pool.placement.trainer)

    def teardown(self) -> None:
        """In a world that works again, the run ends, and nothing is missing when all loans are over."""
        if not hasattr(self, "backend"):
            return
        self.backend.want(0)
        reason = self.backend.run_to_end()
        assert reason in (EndReason.COMPLETED, EndReason.STEPS_DONE)


LendingMachine.TestCase.settings = settings(max_examples=examples(60), stateful_step_count=40, deadline=None)
TestLending = LendingMachine.TestCase
