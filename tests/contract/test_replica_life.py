"""`RolloutEngines`: the life of a replica. Drain, stop, loss and start, with turns in flight."""

import pytest

from libra.core import events as ev
from libra.core.ids import FailureKind
from tests.contract import script
from tests.contract.harness import assert_failed, generating, kinds, publish


def test_a_drain_ends_when_the_last_turn_has(backend):
    ids = generating(backend, 0, 1)
    drain_id = backend.drain()
    drained = backend.end_of(drain_id)
    assert drained == ev.ReplicaDrained(drain_id, 0)
    assert kinds(backend.closing(i)[0] for i in ids) == [ev.TurnFinished] * 2
    assert backend.events.index(drained) > max(backend.events.index(backend.closing(i)[0]) for i in ids)


def test_a_drain_of_a_replica_at_rest_ends_at_once(backend):
    drain_id = backend.drain(1)
    assert backend.closing(drain_id) == [ev.ReplicaDrained(drain_id, 1)]


def test_a_drain_is_hastened_by_aborts(backend):
    (submit_id,) = generating(backend, 0)
    drain_id = backend.drain()
    backend.abort(0, submit_id)
    backend.end_of(drain_id)
    assert_failed(backend.closing(submit_id)[0], FailureKind.ABORTED, ev.TurnFailed)


def test_a_stop_ends_the_turns_first(backend):
    ids = generating(backend, 0, 1)
    stop_id = backend.stop()
    stopped = backend.end_of(stop_id)
    assert stopped == ev.ReplicaStopped(stop_id, 0)
    for submit_id in ids:
        (failed,) = backend.closing(submit_id)
        assert_failed(failed, FailureKind.ABORTED, ev.TurnFailed)
        assert failed.output_tokens > 0
        assert backend.events.index(failed) < backend.events.index(stopped)
    before = len(backend.events)
    backend.wait(30.0)
    assert backend.events[before:] == []


@pytest.mark.parametrize("ending", ["stop", "loss"])
def test_whatever_a_replica_was_about_ends_with_it(backend, ending):
    publish(backend)
    generating(backend, 0, 1)
    load_id = backend.load()
    drain_id = backend.drain()
    backend.wait(0.05)
    if ending == "stop":
        backend.end_of(backend.stop())
    else:
        backend.lose(0)
    backend.wait(1.0)
    kind = FailureKind.ABORTED if ending == "stop" else FailureKind.REPLICA_LOST
    for action_id in (load_id, drain_id):
        assert_failed(backend.closing(action_id)[0], kind)
    assert backend.open_actions() == []


def test_a_loss_is_told_first_and_then_what_was_lost(backend):
    ids = generating(backend, 0, 1)
    before = len(backend.events)
    backend.lose(0)
    backend.wait(1.0)
    lost, *failed = backend.events[before:]
    assert lost == ev.ReplicaLost(0)
    assert [event.closes for event in failed] == ids
    for event in failed:
        assert_failed(event, FailureKind.REPLICA_LOST, ev.TurnFailed)


def test_until_a_death_is_known_nothing_is_heard_of_what_was_lost(backend):
    ids = generating(backend, 0, 1)
    before, died_s = len(backend.events), backend.now_s()
    backend.die(0)
    backend.die(0)
    assert backend.events[before:] == []
    backend.run_until(lambda: len(backend.events) > before + len(ids))
    noticed_s = backend.now_s()
    assert noticed_s > died_s
    lost, *failed = backend.events[before:]
    assert lost == ev.ReplicaLost(0)
    assert {event.failed_s for event in failed} == {noticed_s}
    backend.wait(30.0)
    assert len(backend.of(ev.ReplicaLost)) == 1


@pytest.mark.parametrize("ask", ["submit", "load", "drain", "stop"])
def test_what_is_asked_of_a_dead_replica_hangs_until_that_is_known(backend, ask):
    publish(backend)
    (under_way,) = generating(backend, 0)
    backend.begin(2)
    backend.die(0)
    before = len(backend.events)
    backend.wait(0.1)
    action_id = backend.submit(2) if ask == "submit" else getattr(backend, ask)()
    backend.abort(0, under_way)
    backend.wait(0.1)
    if ask == "stop" and backend.stops_the_dead:
        assert type(backend.end_of(action_id)) is ev.ReplicaStopped
        assert_failed(backend.end_of(under_way), FailureKind.ABORTED, ev.TurnFailed)
        return
    assert backend.events[before:] == []
    failed = ev.TurnFailed if ask == "submit" else ev.ActionFailed
    assert_failed(backend.end_of(action_id), FailureKind.REPLICA_LOST, failed)
    assert_failed(backend.end_of(under_way), FailureKind.REPLICA_LOST, ev.TurnFailed)
    backend.wait(30.0)
    assert backend.open_actions() == []
    resumed = backend.end_of(backend.submit(0, replica=1, more=backend.closing(under_way)[0].output_tokens))
    assert type(resumed) is ev.TurnFinished


def test_the_other_replica_goes_on(backend):
    backend.begin(0, 2)
    here, there = backend.submit(0, 0), backend.submit(2, 1)
    backend.wait(1.0)
    backend.lose(0)
    assert_failed(backend.end_of(here), FailureKind.REPLICA_LOST, ev.TurnFailed)
    assert type(backend.end_of(there)) is ev.TurnFinished


def test_a_turn_that_was_lost_goes_on_elsewhere_with_its_tokens(backend):
    (submit_id,) = generating(backend, 0)
    backend.lose(0)
    failed = backend.end_of(submit_id)
    resumed = backend.end_of(backend.submit(0, replica=1, more=failed.output_tokens))
    assert failed.output_tokens + resumed.output_tokens == script.FIRST_OUTPUT


@pytest.mark.parametrize("down", ["stopped", "lost"])
@pytest.mark.parametrize("ask", ["submit", "load", "drain", "stop"])
def test_what_is_asked_of_a_replica_that_is_down_fails(backend, ask, down):
    publish(backend)
    backend.begin(0)
    if down == "stopped":
        backend.end_of(backend.stop())
    else:
        backend.lose(0)
    action_id = backend.submit(0) if ask == "submit" else getattr(backend, ask)()
    assert_failed(
        backend.end_of(action_id),
        FailureKind.REPLICA_LOST,
        ev.TurnFailed if ask == "submit" else ev.ActionFailed,
    )


@pytest.mark.parametrize("down", ["stopped", "lost"])
def test_a_replica_that_is_down_starts_with_the_published_weights_and_no_cache(backend, down):
    publish(backend)
    backend.begin(0)
    backend.end_of(backend.submit(0))
    backend.first(ev.ToolReturned, 0)
    if down == "stopped":
        backend.end_of(backend.stop())
    else:
        backend.lose(0)
    start_id = backend.start()
    ready = backend.end_of(start_id)
    assert type(ready) is ev.ReplicaReady
    assert (ready.replica_id, ready.tp, ready.weight_version) == (0, 1, 1)
    assert (ready.max_num_seqs, ready.max_model_len) == (script.MAX_NUM_SEQS, script.MAX_MODEL_LEN)
    turn = backend.end_of(backend.submit(0, turn=1))
    assert (type(turn), turn.cached_tokens, turn.version_first) == (ev.TurnFinished, 0, 1)


def test_a_replica_may_be_started_in_answer_to_its_loss(backend):
    started = []
    backend.react = lambda event: started.append(backend.start()) if type(event) is ev.ReplicaLost else None
    backend.lose(0)
    backend.run_until(lambda: bool(started))
    assert type(backend.end_of(started[0])) is ev.ReplicaReady


def test_turns_may_be_submitted_elsewhere_in_answer_to_their_failure(backend):
    ids = generating(backend, 0, 1)

    def again(event) -> None:
        if type(event) is ev.TurnFailed:
            backend.submit(event.trajectory_id, replica=1, more=event.output_tokens)

    backend.react = again
    backend.lose(0)
    for submit_id in ids:
        backend.end_of(submit_id)
    backend.run_until(lambda: len(backend.of(ev.TurnFinished)) == 2)
    assert {event.replica_id for event in backend.of(ev.TurnFinished)} == {1}


def test_a_start_of_what_runs_is_refused(backend):
    assert_failed(backend.end_of(backend.start(0)), FailureKind.REFUSED)
    backend.begin(0)
    assert type(backend.end_of(backend.submit(0))) is ev.TurnFinished


def test_a_second_start_is_refused_and_the_first_goes_on(backend):
    backend.lose(0)
    first = backend.start()
    assert_failed(backend.end_of(backend.start()), FailureKind.REFUSED)
    assert type(backend.end_of(first)) is ev.ReplicaReady
    backend.wait(30.0)
    assert len(backend.of(ev.ReplicaReady)) == 3


@pytest.mark.parametrize("other", [{"tp": 2}, {"node": 1}])
def test_a_replica_comes_back_where_and_as_it_was(backend, other):
    backend.end_of(backend.stop(0))
    assert_failed(backend.end_of(backend.start(0, **other)), FailureKind.REFUSED)
    assert type(backend.end_of(backend.start(0))) is ev.ReplicaReady


def test_a_replica_that_never_was_is_down(backend):
    """Its start may have been refused, and somebody gives it up."""
    assert_failed(backend.end_of(backend.stop(7)), FailureKind.REPLICA_LOST)


def test_a_new_replica_serves_like_the_others(backend):
    publish(backend)
    ready = backend.end_of(backend.start(7, tp=2))
    assert type(ready) is ev.ReplicaReady
    assert (ready.replica_id, ready.tp, ready.node_id, ready.weight_version) == (7, 2, 0, 1)
    backend.begin(0, 1)
    turn = backend.end_of(backend.submit(0, 7))
    assert (type(turn), turn.replica_id) == (ev.TurnFinished, 7)
    submit_id = backend.submit(1, 7)
    backend.wait(0.5)
    backend.lose(7)
    assert_failed(backend.end_of(submit_id), FailureKind.REPLICA_LOST, ev.TurnFailed)
    assert type(backend.end_of(backend.start(7, tp=2))) is ev.ReplicaReady


def test_a_replica_lives_many_lives(backend):
    backend.begin(0)
    more = 0
    for _ in range(3):
        submit_id = backend.submit(0, more=more)
        backend.wait(0.5)
        backend.lose(0)
        more += backend.end_of(submit_id).output_tokens
        backend.end_of(backend.start())
    turn = backend.end_of(backend.submit(0, more=more))
    assert more + turn.output_tokens == script.FIRST_OUTPUT
