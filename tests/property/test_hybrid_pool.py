"""The elastic hybrid pool under any order of events, swaps of plans among them, on GPUs that refuse a second process.

The world below does what orders say, member by member, and remembers by itself what runs where.
"""

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from libra.config.schema import ClusterConfig
from libra.core.errors import UserError
from libra.planner.elastic.config import ElasticHybridConfig
from libra.planner.elastic.loan import LoanState, Order
from libra.planner.elastic.pool import BorrowSignal, HybridPool
from libra.planner.placement import place
from libra.planner.transition import ActivePlan, Transition, TransitionConfig, TransitionRun, plan_transition
from libra.planner.transition_steps import Step
from tests.support.examples import examples
from tests.support.gpu_backend import COSTS, GpuWorld, plans

CLUSTERS = st.builds(ClusterConfig, st.integers(2, 3), st.just(8))
JOINING = (LoanState.REQUESTED, LoanState.FETCHING_STATE, LoanState.ZERO_SYNC, LoanState.ACTIVATING)


class PoolMachine(RuleBasedStateMachine):
    """Loans, failures and swaps in any order."""

    @initialize(
        data=st.data(),
        cluster=CLUSTERS,
        most=st.integers(0, 3),
        least=st.integers(0, 4),
        ttl=st.integers(1, 5),
    )
    def begin(self, data, cluster, most, least, ttl) -> None:
        config = ElasticHybridConfig(
            elastic_hybrid_planning_enabled=True,
            elastic_hybrid_max_workers=most,
            elastic_hybrid_min_rollout_gpus=least,
            elastic_hybrid_join_timeout_s=10.0,
            elastic_hybrid_signal_ttl_steps=ttl,
        )
        self.cluster, self.most, self.least = cluster, most, least
        placement = place(data.draw(plans(cluster)), cluster)
        self.core = placement.trainer
        self.pool = HybridPool(placement, config)
        self.backend = GpuWorld.of(placement)
        self.now, self.step, self.version = 0.0, 0, 0
        self.orders: dict[int, Order] = {}  # the last of each generation
        self.asked: list[tuple[int, int]] = []  # members that have not done it yet
        self.told: list[tuple[int, LoanState]] = []
        self.transition: Transition | None = None
        self.run: TransitionRun | None = None
        self.steps: list[Step] = []

    # The world does what it is told

    def obey(self, orders) -> None:
        for order in orders:
            self.orders[order.generation] = order
            self.asked = [each for each in self.asked if each[0] != order.generation]
            if order.state is LoanState.RETURNED:
                for replica in order.replicas:
                    self.backend.put(replica.gpus, f"engine {replica.replica_id}")
            elif order.state is not LoanState.ACTIVE:
                self.asked += [(order.generation, gpu) for replica in order.replicas for gpu in replica.gpus]
        self.begin_swap_when_clear()

    def live(self) -> list[int]:
        """Replicas that serve: their engines run on all of their GPUs, and no step of a swap is about them."""
        moving = {step.change.replica.replica_id for step in self.steps if hasattr(step.change, "replica")}
        return [
            each.replica_id
            for each in self.pool.placement.replicas
            if {self.backend.running.get(gpu) for gpu in each.gpus} == {f"engine {each.replica_id}"}
            and each.replica_id not in moving
        ]

    def snapshot(self):
        pool = self.pool
        return pool.placement, dict(pool.loans), pool.way_is_clear, pool.capacity(self.live())

    # Loans

    @rule(num=st.sampled_from([0, 1, 2, 4, 9]), backwards=st.booleans())
    def the_planner_wants(self, num, backwards) -> None:
        live = self.live()
        serving = sum(len(each.gpus) for each in self.pool.placement.replicas if each.replica_id in live)
        before = self.pool.num_lent
        self.obey(
            self.pool.follow(
                self.now,
                BorrowSignal(self.step, num, "wanted"),
                live[::-1] if backwards else live,
            )
        )
        if self.pool.num_lent > before:
            assert self.pool.num_lent <= min(num, self.most or num)
            lent = {each for loan in self.pool.loans.values() for each in loan.replicas}
            left = [e for e in self.pool.placement.replicas if e.replica_id in live and e not in lent]
            assert sum(len(each.gpus) for each in left) >= max(1, self.least)
            assert serving > 0

    @precondition(lambda self: self.asked)
    @rule(data=st.data())
    def a_member_has_done_it(self, data) -> None:
        generation, gpu = data.draw(st.sampled_from(self.asked))
        self.member_does(generation, gpu)

    @precondition(lambda self: self.asked)
    @rule(data=st.data(), num_states=st.integers(1, 4))
    def a_loan_gets_ahead(self, data, num_states) -> None:
        generation, _ = data.draw(st.sampled_from(self.asked))
        for _ in range(num_states):
            for member in [each for each in self.asked if each[0] == generation]:
                if member in self.asked:
                    self.member_does(*member)

    def member_does(self, generation, gpu) -> None:
        self.asked.remove((generation, gpu))
        state = self.orders[generation].state
        if state is LoanState.REQUESTED:
            self.backend.running.pop(gpu)
            self.backend.put([gpu], f"rank of {generation}")
        elif state is LoanState.RETURNING:
            self.backend.running.pop(gpu, None)
        if all(each[0] != generation for each in self.asked):
            self.told.append((generation, state))
            self.obey(self.pool.report(generation, state))

    @precondition(lambda self: self.pool.loans)
    @rule(data=st.data())
    def a_rank_fails(self, data) -> None:
        generation = data.draw(st.sampled_from(sorted(self.pool.loans)))
        gpu = data.draw(st.sampled_from(sorted(self.pool.loans[generation].gpus)))
        self.backend.running.pop(gpu, None)
        self.obey(self.pool.cancel(self.now, generation, "a rank failed"))
        assert generation not in self.pool.loans or not self.pool.loans[generation].is_lent

    @precondition(lambda self: self.pool.loans)
    @rule(data=st.data())
    def somebody_cancels(self, data) -> None:
        generation = data.draw(st.sampled_from(sorted(self.pool.loans)))
        self.obey(self.pool.cancel(self.now, generation))
        assert not self.pool.loans[generation].is_lent

    @rule(later=st.sampled_from([1.0, 4.0, 10.0]))
    def time_passes(self, later) -> None:
        self.now += later
        self.obey(self.pool.on_time(self.now))
        assert all(loan.deadline_s > self.now for loan in self.pool.loans.values())

    @rule(num=st.integers(1, 3))
    def train_steps_pass(self, num) -> None:
        self.step += num
        self.obey(self.pool.on_train_step(self.now, self.step))

    # What must not have an effect

    @precondition(lambda self: self.told)
    @rule(data=st.data())
    def something_is_told_late(self, data) -> None:
        generation, state = data.draw(st.sampled_from(self.told))
        loan = self.pool.loans.get(generation)
        if loan is None or loan.state is not state:
            before = self.snapshot()
            assert self.pool.report(generation, state) == ()
            assert self.snapshot() == before

    # Swaps of plans

    @precondition(lambda self: self.transition is None and self.step > 3 * self.version)
    @rule(data=st.data(), strategy=st.sampled_from(["diff", "restart_all", "prewarm", "cluster_swap"]))
    def another_plan_is_wanted(self, data, strategy) -> None:
        wanted = data.draw(plans(self.cluster))
        self.transition = plan_transition(self.pool.placement, wanted, COSTS, TransitionConfig(strategy))
        self.obey(self.pool.make_way(self.now, self.transition))

    @precondition(lambda self: self.transition is not None)
    @rule()
    def and_another_at_the_same_time(self) -> None:
        before = self.snapshot()
        with pytest.raises(UserError, match="in progress"):
            self.pool.make_way(self.now, self.transition)
        assert self.snapshot() == before

    def begin_swap_when_clear(self) -> None:
        if self.transition is not None and self.run is None and self.pool.way_is_clear:
            self.version += 1
            active = ActivePlan(self.version - 1, self.transition.before.plan)
            self.run = TransitionRun(self.transition, active, self.version)
            self.begin_steps(self.run.start())

    def begin_steps(self, steps) -> None:
        for step in steps:
            self.backend.begin(step.change)
            self.steps.append(step)
        if self.run.finished:
            self.pool.settle(self.run.placement)
            if self.transition.resizes_trainer:
                self.core = self.pool.placement.trainer
            self.transition = self.run = None

    @precondition(lambda self: self.steps)
    @rule(data=st.data(), done=st.sampled_from([True, True, True, False]))
    def a_step_of_the_swap_ends(self, data, done) -> None:
        self.end_step(data.draw(st.sampled_from(self.steps)), done)

    def end_step(self, step, done) -> None:
        self.steps.remove(step)
        self.backend.end(step.change, done=done)
        self.begin_steps(self.run.done(step) if done else self.run.failed(step))

    # What always holds

    @invariant()
    def every_gpu_has_the_process_of_its_owner(self) -> None:
        if not hasattr(self, "backend"):
            return
        placement = self.pool.placement if self.run is None else self.run.placement
        expected = GpuWorld.of(placement).running
        for generation, loan in self.pool.loans.items():
            for gpu in loan.gpus:
                process = self.backend.running.get(gpu)
                assert process in (expected.pop(gpu), f"rank of {generation}", None)
        lent = {gpu for loan in self.pool.loans.values() for gpu in loan.gpus}
        assert {gpu: each for gpu, each in self.backend.running.items() if gpu not in lent} == expected

    @invariant()
    def loans_leave_the_core_alone(self) -> None:
        if hasattr(self, "backend"):
            assert self.pool.placement.trainer == self.core

    def teardown(self) -> None:
        """When all is called back and left alone, every replica serves again."""
        if not hasattr(self, "backend"):
            return
        self.obey(self.pool.follow(self.now, BorrowSignal(self.step, 0, "over"), ()))
        while self.asked or self.steps:
            if self.asked:
                self.member_does(*self.asked[0])
            else:
                self.end_step(self.steps[0], done=True)
        assert not self.pool.loans
        assert self.run is None
        assert GpuWorld.of(self.pool.placement).running == self.backend.running


TestHybridPool = PoolMachine.TestCase
TestHybridPool.settings = settings(max_examples=examples(100), stateful_step_count=60, deadline=None)
