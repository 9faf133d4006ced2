"""The choice by expected finish times: hand-made situations, and sums that stay those of the live trajectories."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import ActionId, DropReason, FailureKind, NextStep, ReplicaId, TrajectoryId, WeightVersion
from libra.policies.routing.finish_time import CopyTimes, FinishTimes
from tests.support.costs import ROUND
from tests.support.examples import examples
from tests.support.fake_backend import ready
from tests.unit.libra.policies.board import Board

COSTS = {
    1: ROUND,
    2: replace(ROUND, tp=2, decode_base_s=2.5e-3, prefill_per_token_s=6e-6),
    4: replace(ROUND, tp=4, decode_base_s=1.5e-3, prefill_per_token_s=4e-6),
}


def finish_times(**settings) -> FinishTimes:
    return FinishTimes(COSTS, **{"power": 1.0, "care": 1.0, "min_gain": 0.0} | settings)


def put(board: Board, times: FinishTimes, rest: float, tokens: int = 100) -> int:
    """A new trajectory that will generate `rest` tokens; the replica chosen and used for its first turn."""
    (trajectory,) = board.arrive(1000 + board.next_trajectory, 1, tokens)
    board.begin(trajectory)
    chosen = times.choose(board.state.now, board.state.trajectories[trajectory], rest, board.state)
    assert chosen is not None
    board.submit(trajectory, chosen[0])
    return chosen[0]


def back(board: Board, times: FinishTimes, trajectory: int, rest: float, tokens: int) -> tuple[int, float]:
    """Its turn ends and its tool returns; where the next goes, and the gain."""
    board.finish_turn(TrajectoryId(trajectory), last=False)
    board.answer(TrajectoryId(trajectory), tokens)
    chosen = times.choose(
        board.state.now, board.state.trajectories[TrajectoryId(trajectory)], rest, board.state
    )
    assert chosen is not None
    return chosen.replica_id, chosen.gain


def test_an_idle_cluster_serves_on_its_fastest_replica():
    assert put(Board((1, 4, 2)), finish_times(), rest=1000) == 1


def test_short_ones_leave_the_fast_replica_to_a_long_one():
    board, times = Board((4, 1)), finish_times()
    put(board, times, rest=9000)
    assert [put(board, times, rest=10) for _ in range(4)] == [1, 1, 1, 1]


def test_who_cares_for_nobody_joins_the_long_one():
    board, times = Board((4, 1)), finish_times(care=0.0)
    put(board, times, rest=9000)
    assert [put(board, times, rest=10) for _ in range(4)] == [0, 0, 0, 0]


def test_a_trajectory_stays_where_its_prefix_is():
    board, times = Board((1, 1)), finish_times()
    assert put(board, times, rest=50) == 0
    assert back(board, times, 0, rest=50, tokens=800) == (0, 0.0)


def test_it_moves_when_that_gains_more_than_the_prefill_costs():
    board, times = Board((1,)), finish_times()
    put(board, times, rest=9000)
    board.happens(ready(1, 4))
    replica, gain = back(board, times, 0, rest=9000, tokens=800)
    # Alone on either: weights, one sequence and its context a token, and there the prefill of 800 tokens at 4 us.
    beside = 1e-5 + 3e-8 * (800 + 4500)
    here, there = 9000 * (4e-3 + beside), 9000 * (1.5e-3 + beside) + 800 * 4e-6
    assert replica == 1
    assert gain == pytest.approx(1 - there / here)


def test_it_does_not_move_for_less_than_the_price():
    board, times = Board((1,)), finish_times()
    put(board, times, rest=1)
    board.happens(ready(1, 4))
    assert back(board, times, 0, rest=1, tokens=800) == (0, 0.0)


def test_it_does_not_move_for_a_small_share_of_what_is_left():
    board, times = Board((1,)), finish_times(min_gain=0.7)
    put(board, times, rest=9000)
    board.happens(ready(1, 4))
    assert back(board, times, 0, rest=9000, tokens=800)[0] == 0


def test_a_replica_that_another_policy_drains_is_not_chosen():
    board, times = Board((4, 1)), finish_times()
    assert put(board, times, rest=10) == 0
    board.does(act.DrainReplica(ReplicaId(0), ""))
    assert put(board, times, rest=10) == 1


def test_without_a_ready_replica_nothing_is_chosen_and_nothing_booked():
    board, times = Board((4,)), finish_times()
    board.does(act.DrainReplica(ReplicaId(0), ""))
    (trajectory,) = board.arrive(0)
    board.begin(trajectory)
    assert times.choose(board.state.now, board.state.trajectories[trajectory], 10.0, board.state) is None
    assert not times.loads.by_trajectory


def test_a_degree_that_the_experiment_did_not_name_counts_as_the_nearest():
    board, times = Board((1, 8)), finish_times()
    assert put(board, times, rest=10) == 1


def test_more_context_than_fits_takes_turns():
    board, times = Board((4, 1)), finish_times(care=0.0)
    placed = [put(board, times, rest=1000, tokens=900) for _ in range(16)]  # 10,000 tokens fit on each
    assert {placed.count(0), placed.count(1)} != {16, 0}


def test_a_replica_that_proves_slow_is_avoided():
    board, times = Board((1, 1)), finish_times()
    times.on_event(ready(1, 1), board.state)
    for _ in range(200):
        times.on_event(turn(replica=0, step_s=40e-3), board.state)
        times.on_event(turn(replica=1, step_s=4e-3), board.state)
    assert [put(board, times, rest=100) for _ in range(4)] == [1, 1, 1, 1]


def mid_turn(board: Board, times: FinishTimes, remaining_of, **limits) -> list[tuple[int, int]]:
    found = times.moves(board.state.now, board.state, remaining_of, **{"min_gain": 0.2, "limit": 4} | limits)
    return [(trajectory.trajectory_id, replica) for trajectory, replica, _ in found]


def test_the_one_that_proves_long_moves_first_in_mid_turn_to_a_faster_replica():
    board, times = Board((1, 1)), finish_times()
    assert [put(board, times, rest=10) for _ in range(4)] == [0, 1, 0, 1]
    board.happens(ready(2, 4))
    times.on_event(ready(2, 4), board.state)

    def remaining_of(trajectory, done_tokens: float) -> float:
        return 8000.0 if trajectory.trajectory_id == 2 else 10.0

    assert mid_turn(board, times, remaining_of, limit=1) == [(2, 2)]


def test_nobody_moves_in_mid_turn_for_too_small_a_gain_or_without_a_limit():
    board, times = Board((1, 1)), finish_times()
    put(board, times, rest=10)
    board.happens(ready(2, 4))
    times.on_event(ready(2, 4), board.state)
    assert mid_turn(board, times, lambda known, done: 8000.0, min_gain=0.9) == []
    assert mid_turn(board, times, lambda known, done: 8000.0, limit=0) == []
    assert mid_turn(board, times, lambda known, done: 8000.0) == [(0, 2)]


def test_who_was_moved_is_not_moved_again_within_a_poll():
    board, times = Board((1,)), finish_times()
    for _ in range(6):
        put(board, times, rest=1000)
    board.happens(ready(1, 1))
    times.on_event(ready(1, 1), board.state)
    moved = mid_turn(board, times, lambda known, done: 1000.0, min_gain=0.0, limit=10)
    assert moved
    assert len({trajectory for trajectory, _ in moved}) == len(moved)
    assert {replica for _, replica in moved} == {1}


def test_nobody_whose_turn_was_aborted_for_a_move_is_sent_home_again():
    """The choice that aborts a turn and the one that places it anew weigh alike: else one in nine goes home here."""
    for seed in range(10):
        rng = np.random.default_rng(seed)
        board, times = Board((4, 2, 2, 1)), finish_times(min_gain=0.05)
        expected, truth = np.exp(rng.normal(6.5, 1.3, (2, 60))).tolist()
        for rest in expected:
            put(board, times, rest=rest)
        moved = mid_turn(board, times, lambda known, done, truth=truth: truth[known.trajectory_id])
        assert moved
        for number, _ in moved:
            trajectory = TrajectoryId(number)
            home = board.state.trajectories[trajectory].replica_id
            board.fail_turn(trajectory, FailureKind.ABORTED)
            known = board.state.trajectories[trajectory]
            chosen = times.choose(board.state.now, known, truth[number], board.state)
            assert chosen is not None
            assert chosen.replica_id != home
            board.submit(trajectory, chosen.replica_id)


def test_nobody_has_generated_more_than_fits_into_its_context():
    """An engine that is stuck, or a clock that jumps, makes no progress."""
    board, times = Board((1, 1)), finish_times()
    put(board, times, rest=10)
    told: list[float] = []

    def remaining_of(trajectory, done_tokens: float) -> float:
        told.append(done_tokens)
        return 10.0

    list(times.moves(board.state.now + 1e9, board.state, remaining_of, 0.2, 4))
    (trajectory,) = board.state.trajectories.values()
    assert told == [board.state.replicas[trajectory.replica_id].max_model_len - trajectory.prompt_tokens]


def test_a_clock_that_jumps_does_no_lasting_harm():
    board, times = Board((1, 1)), finish_times()
    times.on_event(ready(1, 1), board.state)
    times.on_event(turn(replica=0, step_s=1e9), board.state)
    times.on_event(turn(replica=1, step_s=-5.0), board.state)
    for _ in range(500):
        times.on_event(turn(replica=0, step_s=4e-3), board.state)
    assert put(board, times, rest=10) in (0, 1)


def turn(*, replica: int, step_s: float, tokens: int = 101) -> ev.TurnFinished:
    version = WeightVersion(0)
    return ev.TurnFinished(
        ActionId(0), TrajectoryId(0), 0, ReplicaId(replica), 10, tokens, 0, 0, 0, version, version, 0,
        0.0, 0.0, 1.0, 1.0 + step_s * (tokens - 1), NextStep.TOOL, "sh",
    )  # fmt: skip


@settings(max_examples=examples(60), deadline=None)
@given(st.lists(st.tuples(st.sampled_from("nnbfd"), st.integers(0, 30), st.integers(1, 900)), max_size=60))
def test_loads_are_those_of_the_live_trajectories(script):
    board, times = Board((1, 2, 4), training=False), finish_times()
    times.on_event(ready(2, 4), board.state)
    live: list[int] = []
    for what, which, tokens in script:
        if what == "n" or not live:
            live.append(board.next_trajectory)
            put(board, times, rest=tokens)
            continue
        trajectory = TrajectoryId(live[which % len(live)])
        if what == "b":
            replica, _ = back(board, times, trajectory, rest=tokens, tokens=tokens)
            board.submit(trajectory, replica)
        else:
            live.remove(trajectory)
            if what == "f":
                board.finish_turn(trajectory, last=True)
                times.on_event(board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0)), board.state)
            else:  # dropped by another policy: nobody says so
                board.does(act.AbortTurn(trajectory, board.state.trajectories[trajectory].submit_id, ""))
                board.fail_turn(trajectory, FailureKind.ABORTED)
                board.does(act.DropTrajectory(trajectory, DropReason.STALE, ""))
    loads = times.loads
    loads.sweep(board.state)
    assert sorted(loads.by_trajectory) == sorted(live)
    resident = [board.state.replicas[ReplicaId(i)].num_resident for i in range(3)]
    assert loads.num.tolist() == resident if live else not loads.num.any()
    booked = np.zeros((3, 3))
    for load in loads.by_trajectory.values():
        booked[:, load.index] += load.context_tokens, load.remaining_tokens, 1.0
    assert np.allclose(booked, [loads.context_tokens, loads.weight, loads.weight_less], atol=1e-6)


def test_what_other_routers_have_slows_a_replica_until_it_is_gone():
    """So many of the mean context as make the faster replica the slower one."""
    board, times = Board((4, 1)), finish_times()

    def told(*resident: int) -> None:
        ids = tuple(ReplicaId(i) for i in range(len(resident)))
        times.on_event(board.happens(ev.PeerLoadsSampled(ids, resident, resident)), board.state)

    assert put(board, times, rest=10) == 0
    told(5000, 0)
    assert put(board, times, rest=10) == 1
    told()
    assert put(board, times, rest=10) == 0


def test_a_replica_is_not_taken_for_slow_because_others_load_it():
    """What it owes to others' load is expected, and not learned as slowness of its own."""
    board, times = Board((1, 1)), finish_times()
    board.happens(ev.PeerLoadsSampled((ReplicaId(0),), (500,), (500,)))
    times.on_event(ev.PeerLoadsSampled((ReplicaId(0),), (500,), (500,)), board.state)
    loads = times.loads
    beside, alone = loads.now_s().tolist()
    assert beside > 1.5 * alone
    assert loads.with_one_more_s(0.0)[0] > 1.5 * loads.with_one_more_s(0.0)[1]
    seen = turn(replica=0, step_s=beside)
    for _ in range(100):
        times.on_event(seen, board.state)
    assert loads.now_s().tolist() == pytest.approx([beside, alone])
    at = np.array([0, 1, 0])
    assert loads.step_s_at(at, np.zeros(3), np.zeros(3)).tolist() == pytest.approx([beside, alone, beside])


def test_a_copy_that_keeps_the_turn_waiting_delays_nobody_else():
    """Of 3 trajectories at home and one there, all alike, one moves: for the prefill two wait, for the copy one."""
    board, times = Board((1, 1)), finish_times(care=0.0)
    for _ in range(4):
        put(board, times, rest=100)
    index = board.state.trajectories[TrajectoryId(0)].replica_id
    prices = CopyTimes(np.array([0.25, 0.25]), np.array([0.5, 0.5]))
    free, _ = times._growth(100.0, 150.0, 0, index, None)
    priced, by_copy = times._growth(100.0, 150.0, 100_000, index, prices)
    there = 1 - index
    half_a_prefill = 0.5 * 100_000 * ROUND.prefill_per_token_s
    assert by_copy is not None
    assert by_copy.tolist()[there]
    assert priced[there] - free[there] == pytest.approx(half_a_prefill * (times.loads.num[there] + 1) + 0.25)
    assert priced[index] == free[index]


@settings(max_examples=examples(100), deadline=None)
@given(
    st.lists(st.integers(1, 5000), min_size=2, max_size=20),
    st.lists(st.tuples(st.floats(0, 50) | st.just(np.inf), st.floats(0, 1)), min_size=3, max_size=3),
    st.sampled_from([1.0, 1.5]),
    st.sampled_from([0.0, 0.05, 0.5]),
)
def test_nobody_is_copied_for_less_than_the_price(lengths, offered, power, min_gain):
    """By the sums of the module, what it saves is above the price and the least gain; and no copy is chosen that
    cannot be made, or costs more than a prefill."""
    board, times = Board((1, 2, 4)), finish_times(power=power, min_gain=min_gain)
    for rest in lengths:
        put(board, times, rest=rest, tokens=5000)
    board.finish_turn(TrajectoryId(0), last=False)
    trajectory = board.state.trajectories[TrajectoryId(0)]
    prices = CopyTimes(*np.array(offered).T)
    times.loads.forget(trajectory.trajectory_id)
    rest, home = float(lengths[-1]), int(trajectory.replica_id)
    context = trajectory.prompt_tokens + rest / 2
    by_prefill, _ = times._growth(rest, context, trajectory.prompt_tokens, home, None)
    either, _ = times._growth(rest, context, trajectory.prompt_tokens, home, prices)
    assert (either <= by_prefill * (1 + 1e-12)).all()
    assert either[home] == by_prefill[home]
    chosen = times.choose(board.state.now, trajectory, rest, board.state, prices)
    assert chosen is not None
    if chosen.replica_id != home:
        assert either[chosen.replica_id] < (1 - min_gain) * either[home]
    if chosen.by_copy:
        assert chosen.replica_id != home
        assert prices.visible_s[chosen.replica_id] < np.inf
        assert either[chosen.replica_id] < by_prefill[chosen.replica_id]
