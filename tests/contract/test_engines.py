"""`RolloutEngines`: turns, aborts and their races, loads, and the life of a replica."""

import pytest

from libra.core import events as ev
from libra.core.ids import FailureKind
from tests.contract import script
from tests.contract.harness import assert_failed, generating, kinds, publish


def test_replicas_report_themselves_when_the_world_begins(backend):
    assert [(e.replica_id, e.closes, e.weight_version) for e in backend.of(ev.ReplicaReady)] == [
        (0, -1, 0),
        (1, -1, 0),
    ]


def test_a_turn_ends_with_all_its_tokens_and_times_in_order(backend):
    backend.begin(0)
    at = backend.now_s()
    turn = backend.end_of(backend.submit(0, replica=1))
    assert type(turn) is ev.TurnFinished
    assert (turn.trajectory_id, turn.turn, turn.replica_id) == (0, 0, 1)
    assert (turn.prompt_tokens, turn.output_tokens) == (script.FIRST_PROMPT, script.FIRST_OUTPUT)
    assert at <= turn.submitted_s <= turn.started_s <= turn.first_token_s < turn.finished_s <= backend.now_s()
    assert (turn.version_first, turn.version_last, turn.version_token_sum) == (0, 0, 0)


def test_a_second_turn_finds_its_prefix_where_the_first_one_was(backend):
    backend.begin(0, 2)
    for trajectory in (0, 2):
        backend.end_of(backend.submit(trajectory))
        backend.first(ev.ToolReturned, trajectory)
    assert backend.end_of(backend.submit(0, replica=0, turn=1)).cached_tokens > 0
    assert backend.end_of(backend.submit(2, replica=1, turn=1)).cached_tokens == 0


def test_turns_beyond_the_limit_wait_and_are_served(backend):
    backend.begin(0, 1, 2, 3)
    ids = [backend.submit(i) for i in range(4)]
    turns = [backend.end_of(i) for i in ids]
    assert kinds(turns) == [ev.TurnFinished] * 4
    assert turns[3].started_s > turns[0].started_s


def test_a_turn_that_fits_nowhere_fails_with_nothing_generated_or_is_cut(backend):
    backend.begin(script.TOO_LONG)
    backend.end_of(backend.submit(script.TOO_LONG))
    backend.first(ev.ToolReturned, script.TOO_LONG)
    ended = backend.end_of(backend.submit(script.TOO_LONG, turn=1))
    if not backend.knows_lengths:
        assert type(ended) is ev.TurnFinished
        assert ended.prompt_tokens + ended.output_tokens == script.MAX_MODEL_LEN
        return
    assert_failed(ended, FailureKind.PROMPT_TOO_LONG, ev.TurnFailed)
    assert ended.output_tokens == 0


def test_an_aborted_turn_keeps_its_tokens_and_goes_on_from_there(backend):
    (submit_id,) = generating(backend, 0)
    backend.abort(0, submit_id)
    failed = backend.end_of(submit_id)
    assert_failed(failed, FailureKind.ABORTED, ev.TurnFailed)
    assert 0 < failed.output_tokens < script.FIRST_OUTPUT
    resumed = backend.end_of(backend.submit(0, replica=1, more=failed.output_tokens))
    assert type(resumed) is ev.TurnFinished
    assert failed.output_tokens + resumed.output_tokens == script.FIRST_OUTPUT
    assert backend.first(ev.ToolReturned, 0).prompt_tokens == script.SECOND_PROMPT


def test_a_turn_that_waits_is_aborted_without_a_token(backend):
    backend.begin(0, 1, 2)
    last = [backend.submit(i) for i in range(3)][-1]
    backend.wait(0.5)
    backend.abort(2, last)
    failed = backend.end_of(last)
    assert_failed(failed, FailureKind.ABORTED, ev.TurnFailed)
    assert failed.output_tokens == 0


def test_an_abort_of_a_turn_that_has_ended_is_nothing(backend):
    backend.begin(0)
    submit_id = backend.submit(0)
    backend.end_of(submit_id)
    backend.abort(0, submit_id)
    backend.wait(30.0)
    assert len(backend.closing(submit_id)) == 1
    assert type(backend.first(ev.ToolReturned, 0)) is ev.ToolReturned


def test_two_aborts_end_a_turn_once(backend):
    (submit_id,) = generating(backend, 0)
    backend.abort(0, submit_id)
    backend.abort(0, submit_id)
    backend.wait(30.0)
    assert len(backend.closing(submit_id)) == 1


@pytest.mark.parametrize("part", [0.0, 0.001, 0.01, 0.1, 0.5, 0.9, 0.99, 0.999, 1.0, 1.001])
def test_abort_and_finish_race_to_one_end(backend, part):
    """The time of a turn is measured first, then an abort is sent at a part of it."""
    backend.begin(0, 2)
    measured = backend.end_of(backend.submit(0))
    backend.first(ev.ToolReturned, 0)
    submit_id = backend.submit(2)
    backend.wait(part * (measured.finished_s - measured.submitted_s))
    backend.abort(2, submit_id)
    ended = backend.end_of(submit_id)
    backend.wait(30.0)
    assert backend.closing(submit_id) == [ended]
    if type(ended) is ev.TurnFailed:
        assert ended.kind is FailureKind.ABORTED
        assert ended.output_tokens < script.FIRST_OUTPUT
        assert not backend.of(ev.ToolReturned)[1:]
    else:
        assert part > 0.9


def test_an_abort_in_answer_to_the_end_of_a_sibling(backend):
    first, second = generating(backend, 0, 1)
    backend.react = lambda event: backend.abort(1, second) if getattr(event, "closes", -1) == first else None
    backend.end_of(first)
    backend.end_of(second)
    backend.wait(30.0)
    assert len(backend.closing(second)) == 1


def test_a_load_lets_the_turns_under_way_go_on_under_the_new_weights(backend):
    publish(backend)
    ids = generating(backend, 0, 1)
    loaded = backend.end_of(backend.load())
    assert type(loaded) is ev.WeightsLoaded
    assert (loaded.replica_id, loaded.version) == (0, 1)
    assert loaded.started_s <= loaded.finished_s <= backend.now_s()
    assert not any(backend.closing(i) for i in ids)
    for submit_id in ids:
        turn = backend.end_of(submit_id)
        assert (turn.version_first, turn.version_last) == (0, 1)
        assert 0 < turn.version_token_sum < script.FIRST_OUTPUT
        assert turn.output_tokens == script.FIRST_OUTPUT


def test_a_turn_submitted_during_a_load_is_generated_by_the_new_weights(backend):
    publish(backend)
    backend.begin(0)
    load_id = backend.load()
    backend.wait(0.05)
    turn = backend.end_of(backend.submit(0))
    assert backend.closing(load_id)
    assert (turn.version_first, turn.version_token_sum) == (1, script.FIRST_OUTPUT)


def test_loads_of_two_replicas_and_two_versions(backend):
    publish(backend)
    assert [backend.end_of(backend.load(i)).replica_id for i in range(2)] == [0, 1]
    publish(backend, 2)
    assert backend.end_of(backend.load(1, 2)).version == 2
