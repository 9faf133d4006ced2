"""The pool's ledger under any order of requests, plans, answers, failures and endings.

The ledger recounts itself after every event (`debug`): each GPU has one owner, ranks and gangs have all of
theirs or none.
"""

import copy
from contextlib import suppress
from itertools import combinations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from libra.fleet import events as ev
from libra.fleet.controller import FleetStep
from libra.fleet.events import Command, GrantGpus, SleepRank, StopPipeline, WakeRank
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import ClusterSpec, PipelineSpec, gpu_ids
from libra.fleet.view import NO_CHANGE, FleetPlan, GangState, Grant, Move, PlanRefused, RankState
from tests.support.examples import examples
from tests.unit.libra.fleet.pools import Scripted, content, pool

NUM_GPUS = 6
NAMES = ("a", "b", "c")
SUBSETS = [gpus for size in (1, 2, 3, 4, 6) for gpus in combinations(range(NUM_GPUS), size)]
IDEMPOTENT = (ev.PipelineRegistered, ev.PipelineAdmitted, ev.PipelineClosed, ev.GpusReleased, ev.DemandClosed)

names = st.sampled_from(NAMES)
shape = st.tuples(st.sampled_from(SUBSETS), st.sampled_from(SUBSETS), st.booleans())
roles = st.sampled_from((Role.ACTOR_TRAIN, Role.ACTOR_INFER, Role.CRITIC))


class Pool(RuleBasedStateMachine):
    """Three pipelines that do what they like, and an allocator that does what it likes."""

    def __init__(self) -> None:
        super().__init__()
        self.script = Scripted()
        self.fleet = pool(NUM_GPUS, self.script, move_timeout_s=20)
        self.now_s = 0.0
        self.asked: list[Command] = []  # commands that nobody has answered

    def tell(self, event: ev.FleetEvent) -> FleetStep:
        """One event; a refusal must have changed nothing, nor does a repetition."""
        before = copy.deepcopy(content(self.fleet.view))
        step = self.fleet.handle(self.now_s, event)
        if step.refused:
            assert content(self.fleet.view) == before, step.refused
            assert not step.commands
        self.asked += step.commands
        if isinstance(event, IDEMPOTENT):
            after = content(self.fleet.view)
            assert not self.fleet.handle(self.now_s, event).commands
            assert content(self.fleet.view) == after
        return step

    @rule(seconds=st.floats(0, 8))
    def wait(self, seconds: float) -> None:
        """Those who owe an answer for too long are quarantined."""
        self.now_s += seconds
        self.tell(ev.Tick())

    @initialize(shapes=st.tuples(*[shape] * len(NAMES)))
    def begin(self, shapes: tuple[tuple[tuple[int, ...], tuple[int, ...], bool], ...]) -> None:
        """Three pipelines whose engines are built."""
        for name, (train, infer, pairs) in zip(NAMES, shapes, strict=True):
            self.register(name, train, infer, pairs)

    @rule(name=names, like=shape)
    def come_back(self, name: str, like: tuple[tuple[int, ...], tuple[int, ...], bool]) -> None:
        """One that has gone, or again, with the same GPUs or others."""
        self.register(name, *like)

    def register(self, name: str, train: tuple[int, ...], infer: tuple[int, ...], pairs: bool) -> None:
        """All the way to engines, as far as it is free."""
        tp = 2 if pairs and len(infer) % 2 == 0 else 1
        clusters = {
            Role.ACTOR_TRAIN: ClusterSpec(train, len(train)),
            Role.ACTOR_INFER: ClusterSpec(infer, tp),
        }
        self.tell(ev.PipelineRegistered(PipelineSpec(name, clusters)))
        self.tell(ev.PipelineAdmitted(name))
        self.tell(ev.GpusRequested(name, Role.ACTOR_INFER, Priority.INITIALIZATION))
        self.script.next = FleetPlan(grant=(Grant(f"{name}_actor_infer"),))
        with suppress(PlanRefused):
            self.tell(ev.Tick())
        self.script.next = NO_CHANGE
        self.tell(ev.GpusReleased(name, Role.ACTOR_INFER))

    @rule(name=names, role=roles)
    def train(self, name: str, role: Role) -> None:
        """A request that makes sense."""
        self.tell(ev.GpusRequested(name, role, Priority.ACTOR_TRAINING))

    @rule(name=names, role=roles, priority=st.sampled_from(Priority))
    def request(self, name: str, role: Role, priority: Priority) -> None:
        """Also nonsense."""
        self.tell(ev.GpusRequested(name, role, priority))

    @rule(name=names, role=roles)
    def release(self, name: str, role: Role) -> None:
        """Also what it does not have."""
        self.tell(ev.GpusReleased(name, role))

    @rule(name=names, role=roles, then=roles)
    def release_for_another(self, name: str, role: Role, then: Role) -> None:
        """Both or neither."""
        self.tell(ev.GpusReleased(name, role, ev.GpusRequested(name, then, Priority.ACTOR_TRAINING)))

    @rule(name=names, role=roles)
    def cancel(self, name: str, role: Role) -> None:
        """At any point of the request's life."""
        self.tell(ev.RequestCancelled(name, role))

    @rule(name=names, rollout_id=st.integers(0, 5), completed=st.integers(0, 9), wanted=st.integers(0, 6))
    def progress(self, name: str, rollout_id: int, completed: int, wanted: int) -> None:
        """Late, repeated, beyond the target."""
        pipeline = self.fleet.view.pipelines.get(name)
        before = None if pipeline is None else copy.copy(pipeline.demand)
        self.tell(ev.ProgressReported(name, rollout_id, completed, wanted))
        if pipeline is not None and before is not None:
            assert pipeline.demand.remaining >= 0
            if not before.is_open and rollout_id <= before.rollout_id:  # type: ignore[attr-defined]
                assert not pipeline.demand.is_open, "an old report opened it again"

    @rule(name=names, rollout_id=st.integers(0, 5))
    def open_demand(self, name: str, rollout_id: int) -> None:
        """Before a rollout."""
        self.tell(ev.DemandOpened(name, rollout_id, 4))

    @rule(name=names, rollout_id=st.integers(0, 5))
    def close_demand(self, name: str, rollout_id: int) -> None:
        """After it."""
        self.tell(ev.DemandClosed(name, rollout_id))

    @rule(name=names, fails=st.booleans(), really=st.integers(0, 3))
    def end(self, name: str, fails: bool, really: int) -> None:
        """At any point of everything else, but not too often."""
        if really:
            return
        self.tell(ev.PipelineFailed(name, "broken") if fails else ev.PipelineClosed(name))

    @precondition(lambda self: self.asked)
    @rule()
    def answer_all(self) -> None:
        """In time, in order."""
        for command in list(self.asked):
            self.reply(command)

    @precondition(lambda self: self.asked)
    @rule(data=st.data())
    def answer(self, data: st.DataObject) -> None:
        """Any command, in any order, perhaps too late."""
        self.reply(data.draw(st.sampled_from(self.asked)))

    def reply(self, command: Command) -> None:
        """What a pipeline's world would say."""
        self.asked.remove(command)
        match command:
            case SleepRank():
                self.tell(ev.RankAsleep(command.pipeline_id, command.rank, command.epoch))
            case WakeRank():
                self.tell(ev.RankAwake(command.pipeline_id, command.rank, command.epoch))
            case StopPipeline():
                self.tell(ev.PipelineStopped(command.pipeline_id))
            case GrantGpus():
                pass

    @rule(data=st.data())
    def hand_over(self, data: st.DataObject) -> None:
        """Whoever is in the way of one taker goes to sleep for it. Refused only while somebody there cannot."""
        view = self.fleet.view
        takers: list[tuple[Move | Grant, int]] = [
            (Grant(name), gang.gpus) for name, gang in view.gangs.items() if gang.state is GangState.WAITING
        ]
        in_the_way: list[tuple[Move, int]] = []
        for name, pipeline in view.pipelines.items():
            for index, rank in enumerate(pipeline.ranks):
                if rank.state is RankState.ASLEEP and pipeline.is_built:
                    takers.append((Move(name, index), rank.gpus))
                elif rank.state in (RankState.ACTIVE, RankState.PROMISED):
                    in_the_way.append((Move(name, index), rank.gpus))
        if not takers:
            return
        taker, gpus = data.draw(st.sampled_from(takers))
        sleep = tuple(move for move, its in in_the_way if its & gpus)
        wake, grant = ((), (taker,)) if isinstance(taker, Grant) else ((taker,), ())
        self.script.next = FleetPlan(sleep, wake, grant)
        with suppress(PlanRefused):
            self.tell(ev.Tick())

    @rule(data=st.data())
    def plan(self, data: st.DataObject) -> None:
        """Any plan: what the ledger takes is whole, what it refuses has changed nothing."""
        view = self.fleet.view
        moves = {state: [Move("nobody", 0)] for state in RankState}
        for name, pipeline in view.pipelines.items():
            for index, rank in enumerate(pipeline.ranks):
                moves[rank.state].append(Move(name, index))
        awake = moves[RankState.ACTIVE] + moves[RankState.PROMISED]
        waiting = [Grant(name) for name, gang in view.gangs.items() if gang.state is GangState.WAITING]
        some = {"max_size": 3, "unique": True}
        self.script.next = FleetPlan(
            sleep=tuple(data.draw(st.lists(st.sampled_from(awake[1:] or awake), **some))),
            wake=tuple(data.draw(st.lists(st.sampled_from(moves[RankState.ASLEEP][1:] or awake), **some))),
            grant=tuple(data.draw(st.lists(st.sampled_from(waiting), **some) if waiting else st.just([]))),
        )
        before = copy.deepcopy(content(view))
        try:
            self.tell(ev.Tick())
        except PlanRefused:
            after = content(view)
            assert after == before

    @rule(name=names, index=st.integers(0, 5), sleeps=st.booleans(), wakes=st.booleans())
    def move_wrongly(self, name: str, index: int, sleeps: bool, wakes: bool) -> None:
        """Both ways at once, or a way that its state does not allow."""
        pipeline = self.fleet.view.pipelines.get(name)
        if pipeline is None:
            return
        index %= len(pipeline.ranks)
        state, moves = pipeline.ranks[index].state, (Move(name, index),)
        if (sleeps and state not in ("active", "promised")) or (wakes and state != "asleep"):
            self.script.next = FleetPlan(moves * sleeps, moves * wakes)
            with pytest.raises(PlanRefused, match="F1" if sleeps and wakes else "F3"):
                self.tell(ev.DemandClosed(name, -1))

    @invariant()
    def ranks_are_slices_of_the_mapping(self) -> None:
        for one in self.fleet.view.pipelines.values():
            assert sum((gpu_ids(rank.gpus) for rank in one.ranks), ()) == one.spec.rollout.gpu_ids
            assert {rank.gpus.bit_count() for rank in one.ranks} == {one.tp}

    @invariant()
    def nobody_trains_where_a_rank_has_memory(self) -> None:
        """From the commands' side of things."""
        view = self.fleet.view
        for gang in view.gangs.values():
            if gang.state is GangState.HELD:
                for pipeline in view.pipelines.values():
                    for rank in pipeline.ranks:
                        if rank.state not in (RankState.ASLEEP, RankState.PROMISED):
                            assert not rank.gpus & gang.gpus

    def teardown(self) -> None:
        """Once everybody has gone nothing is left behind."""
        for name in NAMES:
            self.tell(ev.PipelineClosed(name))
            self.tell(ev.PipelineStopped(name))
        view = self.fleet.view
        assert view.free == view.all_gpus
        assert not view.gangs
        assert not view.promised


TestPool = Pool.TestCase
TestPool.settings = settings(max_examples=examples(150), stateful_step_count=40, deadline=None)
