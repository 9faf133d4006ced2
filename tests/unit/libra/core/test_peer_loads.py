"""Loads that other routers have on the same replicas: reduced, indexed, and part of the least loaded."""

import hypothesis.strategies as st
import pytest
from hypothesis import given

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import EndReason, NodeId, Place, ReplicaId, ReplicaStatus
from libra.core.invariants import InvariantViolation
from tests.property.test_controller_machine import ROUTERS
from tests.support.fake_backend import FakeWorld, controller, policies, ready
from tests.unit.libra.policies.board import Board


def peers(**counts: tuple[int, int]) -> ev.PeerLoadsSampled:
    """`r0=(resident, turns)`."""
    ids = tuple(ReplicaId(int(name[1:])) for name in counts)
    return ev.PeerLoadsSampled(ids, *(tuple(pair[i] for pair in counts.values()) for i in range(2)))


def test_own_and_peers_loads_are_counted_together_and_kept_apart():
    board = Board((1, 1))
    (one,) = board.arrive(0)
    board.begin(one)
    board.submit(one, 0)
    board.happens(peers(r0=(4, 0), r1=(2, 3)))
    first, second = (board.state.replicas[ReplicaId(i)] for i in range(2))
    assert (first.num_resident, first.num_turns, first.peer_resident, first.peer_turns) == (1, 1, 4, 0)
    assert (second.num_resident, second.num_turns, second.peer_resident, second.peer_turns) == (0, 0, 2, 3)
    assert board.state.least_resident() == (1, 2)
    assert board.state.least_turns() == (0, 1)
    board.state.recount()


def test_a_replica_that_is_not_named_has_nothing_of_theirs_any_more():
    board = Board((1, 1))
    board.happens(peers(r0=(4, 4), r1=(1, 1)))
    board.happens(peers(r1=(1, 1)))
    assert board.state.least_resident() == board.state.least_turns() == (0, 0)
    board.happens(peers())
    assert not any(r.peer_resident or r.peer_turns for r in board.state.replicas.values())
    board.state.recount()


def test_what_is_said_of_a_replica_counts_when_it_comes_up():
    board = Board((1,))
    board.happens(peers(r1=(2, 2), r2=(3, 3)))
    board.happens(ready(1, 1))
    board.does(act.StartReplica(ReplicaId(2), 1, NodeId(0), ""))
    assert [board.state.replicas[ReplicaId(i)].peer_turns for i in range(3)] == [0, 2, 3]
    assert board.state.least_resident() == (0, 0)
    board.state.recount()


def test_a_negative_count_is_refused():
    with pytest.raises(InvariantViolation, match=r"^I7: other routers have \[\(1, -1\)\] on replicas \[0\]"):
        Board((1,)).happens(peers(r0=(1, -1)))


@pytest.mark.parametrize("attribute", ["peer_turns", "num_turns", "peer_resident"])
def test_recounting_finds_a_load_that_is_off(attribute):
    board = Board((1,))
    board.happens(peers(r0=(1, 1)))
    replica = board.state.replicas[ReplicaId(0)]
    setattr(replica, attribute, getattr(replica, attribute) + 1)
    with pytest.raises(InvariantViolation, match=r"^I7: "):
        board.state.recount()


def test_recounting_finds_an_index_that_is_off():
    board = Board((1,))
    board.state.least_turns()
    board.state._turns[1].set(ReplicaId(0), 2)
    with pytest.raises(InvariantViolation, match="a load index is off"):
        board.state.recount()


UNCAPPED = {"rebalancer", "cmlfq_cost", "cache_mover"}
"""Routers that queue turns in the engines and never wait for room."""

COUNTS = st.dictionaries(st.integers(0, 3), st.tuples(st.integers(0, 4), st.integers(0, 4)), max_size=4)
MOVES = st.lists(
    st.one_of(COUNTS, st.tuples(st.sampled_from(["submit", "finish", "lose", "ready"]), st.integers(0, 2))),
    max_size=30,
)


@given(MOVES, st.booleans())
def test_the_least_loaded_is_that_of_a_count_from_scratch(moves, asked_before):
    board = Board((1, 2, 1))
    state = board.state
    if asked_before:
        state.least_turns()
    told: dict[int, tuple[int, int]] = {}
    for move in moves:
        match move:
            case dict():
                told = move
                board.happens(peers(**{f"r{i}": pair for i, pair in move.items()}))
            case ("submit", replica) if state.replicas[ReplicaId(replica)].status is ReplicaStatus.READY:
                (one,) = board.arrive(board.next_trajectory)
                board.begin(one)
                board.submit(one, replica)
            case ("finish", _):
                turning = [t for t in state.trajectories.values() if t.place == "generating"]
                if turning:
                    board.finish_turn(turning[0].trajectory_id, last=False)
            case ("lose", replica) if state.replicas[ReplicaId(replica)].status is ReplicaStatus.READY:
                board.happens(ev.ReplicaLost(ReplicaId(replica)))
            case ("ready", replica):
                board.happens(ready(replica, (1, 2, 1)[replica]))
        state.recount()
        open_ = [r for r in state.replicas.values() if r.status is ReplicaStatus.READY]
        for tp in (None, 1, 2):
            for which, found in enumerate((state.least_resident(tp), state.least_turns(tp))):
                loads = {
                    r.replica_id: (r.num_resident, r.num_turns)[which] + told.get(r.replica_id, (0, 0))[which]
                    for r in open_
                    if tp in (None, r.tp)
                }
                assert (found is None) == (not loads)
                assert found is None or loads[found[0]] == found[1] == min(loads.values())


@pytest.mark.parametrize("router", sorted(ROUTERS.keys() - UNCAPPED))
def test_room_that_others_take_is_waited_for_and_taken_when_it_is_given_back(router):
    """A run whose replicas are full of other routers' work has not stalled, whoever routes."""
    backend = FakeWorld(controller(*policies(ROUTERS[router]())))
    backend.start((1, 2, 4))
    everywhere = peers(r0=(100, 100), r1=(100, 100), r2=(100, 100))
    backend.send(everywhere)
    for _ in range(200):
        waiting = [i for i, action in backend.pending.items() if not isinstance(action, act.SetTimer)]
        if not waiting:
            break
        assert not backend.of(act.SubmitTurn)
        backend.end(waiting[0])
    assert backend.controller.view.count(Place.READY)
    assert not backend.controller.is_stalled()
    taken = backend.send(peers())
    assert act.SubmitTurn in {type(action) for action in taken}
    assert backend.run_to_end() is EndReason.COMPLETED


def test_a_home_that_others_have_filled_is_left():
    """`cmlfq` counts all routers' turns where it asks whether its home has room."""
    router = ROUTERS["cmlfq"]()
    board = Board((1, 1))
    (one,) = board.arrive(0)
    assert [action.replica_id for action in board.ask(router, board.begin(one))] == [0]
    board.finish_turn(one, last=False)
    board.ask(router, board.happens(peers(r0=(1, 2))))
    assert [action.replica_id for action in board.ask(router, board.answer(one, 20))] == [1]
