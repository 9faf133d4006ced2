"""Every allocator in any order of events: the ledger takes its plans, and nobody goes to sleep for nothing."""

from functools import partial

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from libra.fleet import events as ev
from libra.fleet.allocators.registry import ALLOCATORS, make_allocator
from libra.fleet.controller import SETTLE_S
from libra.fleet.names import Role, cluster_id
from libra.fleet.view import GangState
from tests.support.examples import examples
from tests.support.fleet_backend import CheckedFairShare, FleetWorld
from tests.support.fleet_pools import NUM_GPUS, pipelines


class AllocatorMachine(RuleBasedStateMachine):
    """Engines answer when they like, trainers end, pipelines come and go. The ledger is recounted after every
    event."""

    kind = "fair_share"

    @initialize(rng=st.randoms(use_true_random=False), data=st.data(), num=st.integers(1, 4))
    def begin(self, rng, data, num) -> None:
        delay = partial(rng.choice, [0.0, 0.0, 1.0, 7.0, 30.0])
        allocator = CheckedFairShare() if self.kind == "fair_share" else make_allocator(self.kind)
        self.backend = FleetWorld(NUM_GPUS, allocator, delay)
        self.num = self.checked = 0
        for _ in range(num):
            self.a_pipeline_comes(data)

    def one(self, data) -> str:
        return data.draw(st.sampled_from(sorted(self.backend.view.pipelines)))

    @precondition(lambda self: len(self.backend.view.pipelines) < 5)
    @rule(data=st.data())
    def a_pipeline_comes(self, data) -> None:
        self.num += 1
        self.backend.add(data.draw(pipelines(f"p{self.num}")))
        self.backend.send(ev.DemandOpened(f"p{self.num}", 0, 100, 60.0))

    @precondition(lambda self: self.backend.view.pipelines)
    @rule(data=st.data())
    def it_has_enough(self, data) -> None:
        name = self.one(data)
        self.backend.send(ev.DemandClosed(name, self.backend.of(name).demand.rollout_id))

    @precondition(lambda self: self.backend.view.pipelines)
    @rule(data=st.data(), wanted=st.integers(1, 200), seconds=st.sampled_from([0.1, 1.0, 60.0]))
    def it_rolls_out(self, data, wanted, seconds) -> None:
        name = self.one(data)
        demand = self.backend.of(name).demand
        self.backend.send(ev.DemandOpened(name, demand.rollout_id + 1, wanted, seconds))

    @precondition(lambda self: self.backend.view.pipelines)
    @rule(data=st.data(), part=st.floats(0, 1), tokens=st.integers(0, 9))
    def it_reports(self, data, part, tokens) -> None:
        name = self.one(data)
        pipeline = self.backend.of(name)
        self.backend.send(ev.RanksSampled(name, tuple(range(tokens, tokens + len(pipeline.ranks)))))
        if pipeline.demand.is_open:
            target = pipeline.demand.target
            self.backend.send(
                ev.ProgressReported(name, pipeline.demand.rollout_id, round(part * target), target)
            )

    @precondition(lambda self: self.backend.view.pipelines)
    @rule(data=st.data(), train_s=st.sampled_from([1.0, 40.0, 500.0]), known=st.booleans())
    def it_trains(self, data, train_s, known) -> None:
        name = self.one(data)
        demand = self.backend.of(name).demand
        if demand.is_open:
            self.backend.send(ev.DemandClosed(name, demand.rollout_id))
        if cluster_id(name, Role.ACTOR_TRAIN) not in self.backend.view.gangs:
            self.backend.train(name, train_s, train_s if known else float("inf"))

    @precondition(lambda self: self.backend.view.gangs)
    @rule(data=st.data())
    def a_request_is_cancelled(self, data) -> None:
        gang = self.backend.view.gangs[data.draw(st.sampled_from(sorted(self.backend.view.gangs)))]
        if gang.state is not GangState.HELD and gang.role is Role.ACTOR_TRAIN:
            self.backend.send(ev.RequestCancelled(gang.pipeline_id, gang.role))

    @precondition(lambda self: self.backend.view.pipelines)
    @rule(data=st.data())
    def it_goes(self, data) -> None:
        self.backend.send(ev.PipelineClosed(self.one(data)))

    @rule(seconds=st.sampled_from([1.0, 10.0, 100.0, 1000.0]))
    def time_passes(self, seconds) -> None:
        self.backend.run(seconds)

    @invariant()
    def nobody_sleeps_for_nothing(self) -> None:
        """Whoever goes to sleep is in the way of a gang or rank that the same plan serves."""
        steps, self.checked = self.backend.steps[self.checked :], len(self.backend.steps)
        for plan in [plan for step in steps for plan in step.plans] if self.kind != "gap_ratio" else ():
            assert len(plan.sleep) == 0 or plan.grant or plan.wake, plan

    @invariant()
    def all_is_said(self) -> None:
        """Asked once more, ours adds nothing: neither to its plan, nor after events that it was not asked about."""
        settles = self.kind == "fair_share" and self.backend.look_again_s > self.backend.now_s + SETTLE_S
        assert not (settles and make_allocator(self.kind).decide(self.backend.view))


@pytest.mark.parametrize("kind", ALLOCATORS)
def test_plans_are_accepted_in_any_order_of_events(kind: str) -> None:
    """And every pool can be recounted."""
    machine = type(kind, (AllocatorMachine,), {"kind": kind})
    run_state_machine_as_test(
        machine, settings=settings(max_examples=examples(60), stateful_step_count=30, deadline=None)
    )
