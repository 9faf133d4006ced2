"""Transitions under any order of ends and failures: no GPU has two owners, and the old plan or the new one runs."""

import random
from collections import Counter
from collections.abc import Callable

import hypothesis.strategies as st
from hypothesis import given, settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from libra.config.schema import ClusterConfig
from libra.core.errors import UserError
from libra.planner.placement import PlacedReplica, adopt, place
from libra.planner.problem import Plan
from libra.planner.transition import (
    UNDO_ATTEMPTS,
    ActivePlan,
    Outcome,
    Strategy,
    Transition,
    TransitionConfig,
    TransitionRun,
    plan_transition,
)
from libra.planner.transition_steps import Change, Start, Step, Stop
from tests.support.examples import examples
from tests.support.gpu_backend import COSTS, GpuWorld, plans

CLUSTERS = st.builds(ClusterConfig, st.integers(1, 3), st.sampled_from([4, 8]))
STRATEGIES = ("diff", "restart_all", "blue_green", "prewarm", "cluster_swap")


@settings(deadline=None)
@given(st.data(), CLUSTERS)
def test_every_plan_that_fits_is_placed_whatever_was_there_before(data, cluster):
    """Sizes are powers of two here. What both plans have is only moved for something larger."""
    current = None
    for _ in range(data.draw(st.integers(1, 5))):
        wanted = data.draw(plans(cluster))
        placed = place(wanted, cluster, current)
        assert placed.plan == wanted
        assert place(wanted, cluster, placed) == placed
        for node, gpus in placed.trainer_by_node().items():
            assert len(gpus) % wanted.train.tp == 0, f"a TP group leaves node {node}"
        current = placed


@settings(deadline=None)
@given(st.data(), CLUSTERS)
def test_what_runs_is_adopted_as_it_is(data, cluster):
    placed = place(data.draw(plans(cluster)), cluster)
    replicas = [(each.replica_id, each.tp, each.node_id) for each in placed.replicas]
    adopted = adopt(placed.layout, cluster, reversed(replicas))
    assert [(each.replica_id, each.tp, each.node_id) for each in adopted.replicas] == replicas
    assert adopted.plan == placed.plan


def play(run: TransitionRun, backend: GpuWorld, rng: random.Random, fails: Callable[[Step], bool]) -> None:
    """Carry out a run, its steps ending in any order; `fails` is asked about each."""
    under_way: list[Step] = []
    begun = run.start()
    while begun or under_way:
        for step in begun:
            backend.begin(step.change)
        under_way += begun
        step = under_way.pop(rng.randrange(len(under_way)))
        failed = fails(step)
        backend.end(step.change, done=not failed)
        begun = run.failed(step) if failed else run.done(step)
    assert run.finished
    assert GpuWorld.of(run.placement).running == backend.running


def transitions(cluster: ClusterConfig) -> st.SearchStrategy[Transition]:
    """From any plan to any other, by any strategy that can be taken."""

    def between(old: Plan, new: Plan, strategy: Strategy, drain: bool) -> Transition | None:
        config = TransitionConfig(strategy, runtime_drain_before_reconfigure=drain)
        try:
            return plan_transition(place(old, cluster), new, COSTS, config)
        except UserError:
            if strategy != "blue_green":
                raise
            return None

    both = plans(cluster), plans(cluster)
    made = st.builds(between, *both, st.sampled_from(STRATEGIES), st.booleans())
    return made.filter(lambda each: each is not None and each.steps)


@settings(deadline=None)
@given(st.data(), CLUSTERS)
def test_no_replica_goes_for_one_that_is_prewarmed(data, cluster):
    transition = data.draw(transitions(cluster))
    assert transition.peak_gpus <= cluster.num_gpus
    gone: set[int] = set()  # steps that wait for a stop, and stops
    for step in transition.steps:
        if isinstance(step.change, Stop) or not gone.isdisjoint(step.after):
            gone.add(step.number)
        if transition.strategy in ("prewarm", "blue_green") and isinstance(step.change, Start):
            assert step.number not in gone


@settings(deadline=None)
@given(st.data(), CLUSTERS, st.builds(random.Random, st.integers(0, 99)))
def test_whichever_step_fails_the_old_plan_runs_again(data, cluster, rng):
    """Each step in turn; and on the way back each step fails twice before it succeeds."""
    transition = data.draw(transitions(cluster))
    active = ActivePlan(1, transition.before.plan)
    for broken in transition.steps:
        run = TransitionRun(transition, active, 2)
        failures: Counter[Change] = Counter()

        def fails(step: Step, broken=broken, failures=failures) -> bool:
            if step.number < len(transition.steps):
                return step.number == broken.number
            failures[step.change] += 1
            return failures[step.change] < UNDO_ATTEMPTS

        play(run, GpuWorld.of(transition.before), rng, fails)
        assert run.outcome is Outcome.RESTORED
        assert run.placement == transition.before
        assert run.active == active


@settings(deadline=None)
@given(st.data(), CLUSTERS, st.builds(random.Random, st.integers(0, 99)))
def test_what_cannot_be_restored_is_mended_by_the_next_transition(data, cluster, rng):
    """The last step fails, and one of the old replicas never starts again; all others do."""
    transition = data.draw(transitions(cluster))
    run = TransitionRun(transition, ActivePlan(1, transition.before.plan), 2)
    stuck = data.draw(st.sampled_from(transition.before.replicas))
    last = len(transition.steps) - 1
    backend = GpuWorld.of(transition.before)
    play(run, backend, rng, lambda step: step.number == last or step.change == Start(stuck))
    lacking = set(transition.before.replicas) - set(run.placement.replicas)
    assert lacking <= {stuck}
    assert run.outcome is (Outcome.BROKEN if lacking else Outcome.RESTORED)
    mended = plan_transition(run.placement, transition.before.plan, COSTS)
    play(TransitionRun(mended, run.active, 3), backend, rng, lambda step: False)
    assert GpuWorld.of(mended.after).running == backend.running


class TransitionMachine(RuleBasedStateMachine):
    """One transition after another, on a world that knows by itself what runs on which GPU."""

    @initialize(data=st.data(), cluster=CLUSTERS)
    def begin(self, data, cluster) -> None:
        self.cluster = cluster
        placement = place(data.draw(plans(cluster)), cluster)
        self.backend = GpuWorld.of(placement)
        self.active = ActivePlan(0, placement.plan)
        self.placement = placement
        self.version = 0
        self.run: TransitionRun | None = None
        self.under_way: list[Step] = []
        self.ended: list[Step] = []
        self.dead: set[PlacedReplica] = set()
        self.disturbed = False

    def busy(self) -> bool:
        return self.run is not None

    def begin_steps(self, steps) -> None:
        for step in steps:
            self.backend.begin(step.change)
            self.under_way.append(step)
            if isinstance(step.change, Start):
                self.dead.discard(step.change.replica)
        if self.run is not None and self.run.finished:
            self.finish()

    def finish(self) -> None:
        run = self.run
        assert run is not None
        assert not self.under_way
        assert run.outcome is not Outcome.RUNNING
        self.placement = run.placement
        assert run.lost == {each.replica_id for each in self.dead} & {
            e.replica_id for e in run.placement.replicas
        }
        for replica in self.dead & set(run.placement.replicas):  # as whoever restarts replicas does
            self.backend.put(replica.gpus, f"engine {replica.replica_id}")
        self.dead.clear()
        if run.outcome is Outcome.APPLIED:
            assert run.placement == run.transition.after
            assert run.active == ActivePlan(run.version, run.transition.after.plan)
        else:
            assert self.disturbed
            assert run.active == self.active
            if run.outcome is Outcome.RESTORED:
                assert run.placement == run.transition.before
        self.active = run.active
        self.run = None

    @precondition(lambda self: not self.busy())
    @rule(data=st.data(), strategy=st.sampled_from(STRATEGIES), drain=st.booleans())
    def want_another_plan(self, data, strategy, drain) -> None:
        config = TransitionConfig(strategy, runtime_drain_before_reconfigure=drain)
        self.version += 1
        try:
            transition = plan_transition(self.placement, data.draw(plans(self.cluster)), COSTS, config)
        except UserError:
            if strategy != "blue_green":
                raise
            return
        assert transition.peak_gpus <= self.cluster.num_gpus
        self.disturbed = False
        self.run = TransitionRun(transition, self.active, self.version)
        self.begin_steps(self.run.start())

    def take_one(self, data) -> Step:
        step = data.draw(st.sampled_from(self.under_way))
        self.under_way.remove(step)
        self.ended.append(step)
        return step

    @precondition(lambda self: self.busy())
    @rule(data=st.data())
    def a_step_is_done(self, data) -> None:
        step = self.take_one(data)
        self.backend.end(step.change, done=True)
        self.begin_steps(self.run.done(step))

    @precondition(lambda self: self.busy())
    @rule(data=st.data())
    def a_step_fails(self, data) -> None:
        step = self.take_one(data)
        self.disturbed = True
        self.backend.end(step.change, done=False)
        self.begin_steps(self.run.failed(step))

    @precondition(lambda self: self.busy())
    @rule(data=st.data())
    def a_replica_dies(self, data) -> None:
        """One of those that the transition is about; what was under way on it fails after that."""
        starting = {step.change.replica for step in self.under_way if isinstance(step.change, Start)}
        touched = [e for e in self.run.placement.replicas if e.replica_id in self.run.transition.touched]
        able = [each for each in touched if each not in starting | self.dead]
        if not able:
            return
        replica = data.draw(st.sampled_from(able))
        self.dead.add(replica)
        self.backend.take(replica.gpus, f"engine {replica.replica_id}")
        self.run.replica_lost(replica.replica_id)
        for step in [each for each in self.under_way if getattr(each.change, "replica", None) == replica]:
            self.under_way.remove(step)
            self.begin_steps(self.run.failed(step))

    @precondition(lambda self: self.busy())
    @rule()
    def nobody_wants_it_any_more(self) -> None:
        self.disturbed = True
        self.begin_steps(self.run.abandon())

    @precondition(lambda self: self.busy() and self.ended)
    @rule(data=st.data(), success=st.booleans())
    def something_is_told_twice(self, data, success) -> None:
        late = data.draw(st.sampled_from(self.ended))
        before = self.run.placement
        assert (self.run.done(late) if success else self.run.failed(late)) == ()
        assert self.run.placement == before

    @invariant()
    def owners_are_those_whose_processes_run(self) -> None:
        if hasattr(self, "backend"):
            placement = self.run.placement if self.run is not None else self.placement
            expected = GpuWorld.of(placement).running
            dead = {f"engine {replica.replica_id}" for replica in self.dead}
            assert {gpu: each for gpu, each in expected.items() if each not in dead} == self.backend.running

    @invariant()
    def the_old_plan_is_active_until_the_new_one_is_applied(self) -> None:
        if hasattr(self, "backend") and self.run is not None:
            assert self.run.active == self.active

    def teardown(self) -> None:
        """Left alone, every run comes to its end."""
        while hasattr(self, "backend") and self.run is not None:
            step = self.under_way.pop(0)
            self.backend.end(step.change, done=True)
            self.begin_steps(self.run.done(step))


TestTransitions = TransitionMachine.TestCase
TestTransitions.settings = settings(max_examples=examples(100), stateful_step_count=60, deadline=None)
