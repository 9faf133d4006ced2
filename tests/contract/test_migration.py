"""`RolloutEngines.migrate`: KV that is copied to another replica, and all that may come between."""

import pytest

from libra.core import events as ev
from libra.core.ids import FailureKind
from tests.contract import script
from tests.contract.harness import assert_failed, publish

WHOLE_BLOCKS = (script.FIRST_PROMPT + script.FIRST_OUTPUT - 1) // 16 * 16
"""Tokens of the context after the first turn that a cache holds: KV exists for all but the newest. Where a copy is
made by asking both engines for a token (the executor), they have computed the newest one, too."""


def served(backend, *trajectories, replica=0):
    """Their first turns, to the end, on a replica."""
    backend.begin(*trajectories)
    for trajectory in trajectories:
        backend.end_of(backend.submit(trajectory, replica))


def test_the_next_turn_finds_its_prefix_at_the_target(backend):
    served(backend, 0)
    action_id = backend.migrate(0)
    moved = backend.end_of(action_id)
    assert type(moved) is ev.TrajectoryMigrated
    assert (moved.trajectory_id, moved.source, moved.target) == (0, 0, 1)
    assert moved.num_tokens == WHOLE_BLOCKS
    assert moved.num_bytes > 0
    assert moved.started_s <= moved.finished_s <= backend.now_s()
    backend.first(ev.ToolReturned, 0)
    turn = backend.end_of(backend.submit(0, 1, turn=1))
    assert type(turn) is ev.TurnFinished
    assert turn.cached_tokens in (WHOLE_BLOCKS, WHOLE_BLOCKS + 16)


def test_the_source_keeps_what_it_has_given(backend):
    served(backend, 0)
    backend.end_of(backend.migrate(0))
    backend.first(ev.ToolReturned, 0)
    assert backend.end_of(backend.submit(0, 0, turn=1)).cached_tokens >= WHOLE_BLOCKS


def test_it_may_be_asked_for_when_the_tool_has_returned(backend):
    served(backend, 0)
    backend.first(ev.ToolReturned, 0)
    assert backend.end_of(backend.migrate(0)).num_tokens == WHOLE_BLOCKS


def test_what_is_not_cached_is_not_moved_and_what_is_there_is_not_moved_again(backend):
    backend.begin(2)
    nothing = backend.end_of(backend.migrate(2))
    assert (type(nothing), nothing.num_tokens, nothing.num_bytes) == (ev.TrajectoryMigrated, 0, 0)
    served(backend, 0)
    assert [backend.end_of(backend.migrate(0)).num_tokens for _ in range(2)] == [WHOLE_BLOCKS, 0]


def test_two_copies_to_one_replica_both_end(backend):
    served(backend, 0, 2)
    ids = [backend.migrate(i) for i in (0, 2)]
    assert [backend.end_of(i).num_tokens for i in ids] == [WHOLE_BLOCKS] * 2


def test_turns_of_others_go_on_meanwhile(backend):
    served(backend, 0)
    backend.begin(2, 3)
    here, there = backend.submit(2, 0), backend.submit(3, 1)
    backend.wait(0.2)
    backend.end_of(backend.migrate(0))
    for submit_id in (here, there):
        assert type(backend.end_of(submit_id)) is ev.TurnFinished
        assert backend.closing(submit_id)[0].num_preemptions == 0


def test_it_ends_also_where_its_trajectory_was_dropped(backend):
    served(backend, 0)
    action_id = backend.migrate(0)
    backend.drop(0)
    assert type(backend.end_of(action_id)) in (ev.TrajectoryMigrated, ev.ActionFailed)
    assert backend.open_actions() == []


@pytest.mark.parametrize("replica", [0, 1])
@pytest.mark.parametrize("ending", ["stop", "loss"])
def test_it_ends_once_with_either_replica(backend, replica, ending):
    served(backend, 0)
    action_id = backend.migrate(0)
    if ending == "stop":
        backend.end_of(backend.stop(replica))
    else:
        backend.lose(replica)
    kind = FailureKind.ABORTED if ending == "stop" else FailureKind.REPLICA_LOST
    assert_failed(backend.end_of(action_id), kind)
    if ending == "stop":
        other = backend.end_of(backend.stop(1 - replica))
        assert type(other) is ev.ReplicaStopped
    backend.wait(30.0)
    assert backend.open_actions() == []


@pytest.mark.parametrize("replica", [0, 1])
def test_to_and_from_a_replica_that_is_down_fails(backend, replica):
    served(backend, 0)
    backend.end_of(backend.stop(replica))
    assert_failed(backend.end_of(backend.migrate(0)), FailureKind.REPLICA_LOST)


def test_between_different_weights_it_is_refused(backend):
    served(backend, 0)
    publish(backend)
    backend.end_of(backend.load(1))
    assert_failed(backend.end_of(backend.migrate(0)), FailureKind.REFUSED)
    backend.first(ev.ToolReturned, 0)
    assert type(backend.end_of(backend.submit(0, 1, turn=1))) is ev.TurnFinished


def test_a_drained_replica_gives_away_what_it_has(backend):
    served(backend, 0)
    backend.end_of(backend.drain(0))
    assert backend.end_of(backend.migrate(0)).num_tokens == WHOLE_BLOCKS


def test_where_kv_is_not_transferred_it_is_refused(world_without_kv_transfer):
    backend = world_without_kv_transfer
    served(backend, 0)
    assert_failed(backend.end_of(backend.migrate(0)), FailureKind.REFUSED)
