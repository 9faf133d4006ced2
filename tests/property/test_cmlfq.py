"""`cmlfq` under random events: who waits is conserved, no room stays empty, and nobody starves."""

from collections import Counter

import hypothesis.strategies as st
from hypothesis import HealthCheck, given, settings

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import DropReason, FailureKind, Place, ReplicaId, ReplicaStatus, ToolStatus
from libra.policies.routing.buckets import Bucket
from libra.policies.routing.cmlfq import BucketQueues, Cmlfq, CmlfqConfig
from tests.support.fake_backend import ready, rng
from tests.unit.libra.policies.board import NOTHING, Board

CAP = 2
AGEING_S = 10.0

CONFIGS = st.builds(
    CmlfqConfig,
    cmlfq_buckets=st.sampled_from(
        [
            (Bucket("short", (1,), 15), Bucket("long", (2, 4), 100)),
            (Bucket("a", (1, 2), 10), Bucket("b", (2,), 25), Bucket("c", (4,), 30)),
            (Bucket("all", (1, 2, 4), 100),),
            (Bucket("some", (2,), 100),),
        ]
    ),
    cmlfq_level_tokens=st.sampled_from([(), (10,), (10, 20)]),
    cmlfq_ageing_s=st.just(AGEING_S),
    cmlfq_rebuild_interval=st.integers(1, 3),
    cmlfq_min_support=st.integers(1, 2),
    cmlfq_use_turn=st.booleans(),
    cmlfq_use_prompt_id=st.booleans(),
    max_queue_length=st.just(CAP),
    enable_fallback=st.booleans(),
)

MOVES = st.lists(
    st.tuples(
        st.sampled_from(
            ["start", "start", "finish", "answer", "answer", "end", "fail", "lose", "back", "drop", "later"]
        ),
        st.integers(0, 1000),
    ),
    max_size=80,
)


class Play:
    """A board that hands every event to the policy, and checks after each what holds at any time."""

    def __init__(self, config: CmlfqConfig) -> None:
        self.board = Board((1, 2, 4))
        self.config = config
        self.policy = Cmlfq(config, rng())
        self.going_on: list[int] = []  # in their tool, with another turn to come
        self.ending: list[int] = []
        self.down: list[int] = []
        self.placed: list[act.SubmitTurn] = []

    def take(self, event: ev.Event) -> None:
        actions = self.board.ask(self.policy, event)
        self.placed += actions
        self.check()

    def of(self, place: Place) -> list[int]:
        return [t for t, known in self.board.state.trajectories.items() if known.place is place]

    def check(self) -> None:
        """Those that wait are the ready ones, each once; no replica is over its cap or, where one waits, free."""
        state, queues = self.board.state, self.policy._queues
        entries = [e[2] for levels in queues._levels for queue in levels for e in queue]
        alive = Counter(e for e in entries if e in state.trajectories)
        assert alive == Counter(self.of(Place.READY))
        assert len(queues) == len(entries)
        for bucket, levels in enumerate(queues._levels):
            assert queues.waiting_in(bucket) == sum(map(len, levels))
        serving = [r for r in state.replicas.values() if r.status is ReplicaStatus.READY]
        assert all(r.num_turns <= CAP for r in serving)
        free = {r.tp for r in serving if r.num_turns < CAP}
        if alive and free:
            assert not self.config.enable_fallback
            up = {r.tp for r in serving}
            for trajectory in alive:
                own = set(self.config.cmlfq_buckets[self.policy._jobs[trajectory].bucket].tp)
                assert own & up  # else all are its own
                assert not own & free

    def move(self, what: str, number: int) -> None:
        board = self.board
        generating = self.of(Place.GENERATING)
        match what:
            case "start":
                trajectory = board.next_trajectory
                board.next_trajectory += 1
                board.happens(ev.TrajectoryArrived(trajectory, trajectory, number % 3, 0, 1, 100))
                self.take(board.begin(trajectory))
            case "finish" | "end" if generating:
                chosen = generating[number % len(generating)]
                (self.ending if what == "end" else self.going_on).append(chosen)
                self.take(board.finish_turn(chosen, last=what == "end", output_tokens=number % 12))
            case "answer" if self.ending and (number % 2 or not self.going_on):
                chosen = self.ending.pop(number % len(self.ending))
                self.take(board.happens(ev.TrajectoryFinished(chosen, 1, 1.0)))
            case "answer" if self.going_on:
                chosen = self.going_on.pop(number % len(self.going_on))
                turn = board.state.trajectories[chosen].turn - 1
                status = list(ToolStatus)[number % 3]
                self.take(board.happens(ev.ToolReturned(chosen, turn, "shell", status, number, 0.0, 300)))
            case "fail" if generating:
                self.take(board.fail_turn(generating[number % len(generating)], FailureKind.TIMEOUT))
            case "lose" if number % 3 not in self.down:
                self.lose(number % 3)
            case "back" if self.down:
                replica = self.down.pop(number % len(self.down))
                action_id = board.does(act.StartReplica(ReplicaId(replica), (1, 2, 4)[replica], 0, ""))
                self.take(board.happens(ready(replica, (1, 2, 4)[replica], action_id)))
            case "drop" if waiting := self.of(Place.READY):
                board.does(act.DropTrajectory(waiting[number % len(waiting)], DropReason.SURPLUS, ""))
                self.take(NOTHING)
            case "later":
                board.state.now += number / 20
                self.take(NOTHING)
            case _:
                pass

    def lose(self, replica: int) -> None:
        self.down.append(replica)
        self.take(self.board.lose(replica))
        for trajectory in self.of(Place.GENERATING):
            if self.board.state.trajectories[trajectory].replica_id == replica:
                self.take(self.board.fail_turn(trajectory, FailureKind.REPLICA_LOST))


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(CONFIGS, MOVES)
def test_who_waits_is_conserved_and_no_room_stays_empty(config, moves):
    play = Play(config)
    for what, number in moves:
        play.move(what, number)
    for replica in sorted(play.down):
        play.move("back", play.down.index(replica))
    for _ in range(2_000):  # the world works again: everybody ends
        if not play.board.state.trajectories:
            break
        play.move("answer", 1) if play.ending or play.going_on else play.move("end", 0)
        play.move("answer", 0)
    in_training = play.of(Place.FINISHED)
    assert len(play.board.state.trajectories) == len(in_training)
    assert len(play.policy._queues) == 0
    assert not play.policy._jobs.keys() - play.board.state.trajectories.keys() or len(play.policy._jobs) < 300


@settings(deadline=None)
@given(CONFIGS, MOVES)
def test_the_same_events_give_the_same_actions(config, moves):
    plays = [Play(config), Play(config)]
    for play in plays:
        for what, number in moves:
            play.move(what, number)
    assert plays[0].placed == plays[1].placed


@given(
    st.lists(st.tuples(st.integers(0, 2), st.floats(0, 30), st.booleans()), max_size=60),
    st.integers(0, 2),
)
def test_nobody_starves(others, level):
    """From level * ageing_s after it came, only those that reached the first level before are served before it."""
    queues = BucketQueues(1, 3, AGEING_S)
    queues.push(0, level, 0.0, -1, lambda _: True)
    due, now = level * AGEING_S, 0.0
    first_level_since = {}
    for trajectory, (own_level, pause, serve) in enumerate(others):
        now += pause
        queues.push(0, own_level, now, trajectory, lambda _: True)
        first_level_since[trajectory] = now + own_level * AGEING_S
        if not serve:
            continue
        served_level, _, _, served = queues.first(0, now, lambda _: True)
        queues.pop(0, served_level)
        if served == -1:
            return
        if now >= due:
            assert first_level_since[served] <= due


@given(st.integers(1, 4), st.integers(0, 2), st.integers(1, 30))
def test_a_long_one_is_served_within_the_bound_whatever_keeps_coming(cap, level, pause_s):
    """New trajectories come for every place that becomes free; the one in the last level is served in time."""
    config = CmlfqConfig(
        cmlfq_buckets=(Bucket("all", (1,), 100),),
        cmlfq_level_tokens=(10, 20),
        cmlfq_ageing_s=AGEING_S,
        max_queue_length=cap,
    )
    board, policy = Board((1,)), Cmlfq(config, rng())

    def start() -> int:
        (trajectory,) = board.arrive(board.next_trajectory)
        board.ask(policy, board.begin(trajectory))
        return trajectory

    old = start()
    board.ask(policy, board.finish_turn(old, last=False, output_tokens=level * 10))
    for _ in range(cap + 1):
        start()
    board.ask(policy, board.answer(old, 200))
    ahead = 0
    while board.state.trajectories[old].place is Place.READY:
        board.state.now += pause_s
        running = next(t for t, k in board.state.trajectories.items() if k.place is Place.GENERATING)
        start()
        board.ask(policy, board.finish_turn(running, last=True))
        board.ask(policy, board.happens(ev.TrajectoryFinished(running, 1, 1.0)))
        ahead += 1
        assert ahead <= 2 + level * AGEING_S / pause_s + 1 + level  # those that came until it was in level 0
