"""`VllmEngines` over stand-in servers: weight loads, and the life of a replica."""

import asyncio
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from executor.engines.errors import EngineStartError
from executor.engines.launch import LaunchedEngine
from executor.engines.rollout import LoadTimes
from libra.config.schema import EngineConfig
from libra.core import events as ev
from libra.core.errors import UserError
from libra.core.ids import FailureKind
from tests.support.fake_rollout import FakeRollout, spin
from tests.support.fake_server import FakeConfig
from tests.unit.executor.engines.test_engines_port import expected, generating, with_rollout

NO_VERSIONS = FakeConfig(max_model_len=1000, stream_interval_tokens=10, versions=False)


@pytest.mark.parametrize("fake", [None, NO_VERSIONS], ids=["stamped", "unstamped"])
@pytest.mark.parametrize("direct", [False, True], ids=["disk", "direct"])
def test_turns_under_way_go_on_under_the_new_weights(tmp_path, fake, direct):
    async def test(backend: FakeRollout) -> None:
        rollout = backend.rollout
        backend.weights.publish(1)
        ids = await generating(backend, 0, 1)
        loaded = await rollout.end_of(rollout.load())
        assert (type(loaded), loaded.replica_id, loaded.version) == (ev.WeightsLoaded, 0, 1)
        assert loaded.started_s <= loaded.finished_s
        backend.launcher.server(0).engine.hold(None)
        for submit_id in ids:
            turn = await rollout.end_of(submit_id)
            assert (turn.version_first, turn.version_last, turn.version_token_sum) == (0, 1, 269)
            assert (turn.recomputed_tokens, turn.num_preemptions) == (131, 1)
        assert backend.store.ended[0][2].versions() == [0] * 31 + [1] * 269
        after = await rollout.end_of(rollout.submit(2))
        assert (after.version_first, after.version_token_sum, after.num_preemptions) == (1, 300, 0)
        if direct:  # the group is joined once in an engine's life
            backend.weights.publish(2)
            await rollout.end_of(rollout.load(version=2))
            assert backend.weights.sent == ["join 0", "send 0", "send 0"]

    with_rollout(tmp_path, test, fake=fake, direct=direct)


def test_a_kept_prefix_cache_costs_no_recompute(tmp_path):
    async def test(backend: FakeRollout) -> None:
        backend.weights.publish(1)
        (submit_id,) = await generating(backend, 0)
        await backend.rollout.end_of(backend.rollout.load())
        assert "/reset_prefix_cache" not in backend.launcher.server(0).calls
        backend.launcher.server(0).engine.hold(None)
        turn = await backend.rollout.end_of(submit_id)
        assert (turn.recomputed_tokens, turn.num_preemptions, turn.version_last) == (0, 0, 1)

    with_rollout(tmp_path, test, engine=EngineConfig(keep_prefix_cache_on_load=True))


def test_a_second_load_waits_for_the_first(tmp_path):
    async def test(backend: FakeRollout) -> None:
        backend.weights.publish(2)
        backend.weights.publish(1)
        first, second = backend.rollout.load(version=1), backend.rollout.load(version=2)
        assert (await backend.rollout.end_of(second)).version == 2
        assert backend.rollout.closing(first)
        assert backend.launcher.server(0).engine.weights == 2

    with_rollout(tmp_path, test)


def test_without_partial_rollout_a_load_is_refused_while_a_turn_is_in_flight(tmp_path):
    async def test(backend: FakeRollout) -> None:
        backend.weights.publish(1)
        (submit_id,) = await generating(backend, 0)
        failed = await backend.rollout.end_of(backend.rollout.load())
        assert (failed.kind, "1 turns in flight" in failed.message) == (FailureKind.REFUSED, True)
        backend.launcher.server(0).engine.hold(None)
        assert (await backend.rollout.end_of(submit_id)).version_token_sum == 0
        assert type(await backend.rollout.end_of(backend.rollout.load())) is ev.WeightsLoaded

    with_rollout(tmp_path, test, partial_rollout=False)


def test_without_partial_rollout_a_load_waits_for_a_turn_that_is_being_aborted(tmp_path):
    async def test(backend: FakeRollout) -> None:
        backend.weights.publish(1)
        (submit_id,) = await generating(backend, 0)
        backend.rollout.abort(0, submit_id)
        assert type(await backend.rollout.end_of(backend.rollout.load())) is ev.WeightsLoaded

    with_rollout(tmp_path, test, partial_rollout=False)


@pytest.mark.parametrize(
    ("setup", "kind", "text"),
    [
        ("gone", FailureKind.ENGINE_ERROR, "version 1 is gone"),
        ("empty", FailureKind.ENGINE_ERROR, "stage check failed: no *.safetensors in"),
        ("/pause", FailureKind.ENGINE_ERROR, "stage pause failed"),
    ],
)
def test_a_load_that_fails_before_anything_changed_keeps_the_old_weights(tmp_path, setup, kind, text):
    async def test(backend: FakeRollout) -> None:
        if setup == "gone":
            backend.weights.refuse = UserError("version 1 is gone")
        if setup == "/pause":
            backend.weights.publish(1)
            backend.launcher.server(0).faults.failing.add("/pause")
        failed = await backend.rollout.end_of(backend.rollout.load())
        assert (type(failed), failed.kind) == (ev.ActionFailed, kind)
        assert text in failed.message
        assert failed.message.startswith("replica 0 (tp 1) at http://127.0.0.1:")
        assert failed.message in backend.rollout.notes
        turn = await backend.rollout.end_of(backend.rollout.submit(0))
        assert (type(turn), turn.version_token_sum) == (ev.TurnFinished, 0)

    with_rollout(tmp_path, test)


@pytest.mark.parametrize(
    ("fault", "direct", "text"),
    [
        ("/collective_rpc", False, "stage reload took more than 1 s"),
        ("/update_weights", True, "stage receive took more than 1 s"),
        ("/init_weight_transfer_engine", True, "stage join took more than 1 s"),
        ("send", True, "stage receive took more than 1 s"),
        ("verify", False, "replica 0 serves other weights"),
    ],
)
def test_a_replica_whose_weights_are_torn_is_lost_and_the_late_stage_named(tmp_path, fault, direct, text):
    async def test(backend: FakeRollout) -> None:
        rollout = backend.rollout
        backend.weights.publish(1)
        if fault == "verify":
            backend.weights.wrong = UserError("replica 0 serves other weights")
        backend.weights.send_stuck = fault == "send"
        backend.launcher.server(0).faults.stuck.add(fault)
        (submit_id,) = await generating(backend, 0)
        before = len(rollout.events)
        load_id = rollout.load()
        failed = await rollout.end_of(load_id)
        assert failed.kind is (FailureKind.ENGINE_ERROR if fault == "verify" else FailureKind.REPLICA_LOST)
        assert text in failed.message
        assert [type(event) for event in rollout.events[before:]] == [
            ev.ReplicaLost,
            ev.TurnFailed,
            ev.ActionFailed,
        ]
        assert rollout.closing(submit_id)[0].output_tokens == 31
        assert rollout.engines.client(0) is None

    with_rollout(tmp_path, test, direct=direct, load_deadline_s=1.0 if fault != "verify" else 5.0)


def test_a_load_far_slower_than_the_earlier_ones_gets_a_warning(tmp_path, monkeypatch):
    durations_s, add = [60.0, 1.0, 1.0, 9.0, 20.0, 50.0], LoadTimes.add
    monkeypatch.setattr(LoadTimes, "add", lambda self, replica, _: add(self, replica, durations_s.pop(0)))

    async def test(backend: FakeRollout) -> None:
        for version in range(1, 7):
            backend.weights.publish(version)
            await backend.rollout.end_of(backend.rollout.load(version=version))
        (note,) = backend.rollout.notes
        assert note.startswith("warning: replica 0 took 50.0 s to load weights, where its median is 9.0 s")

    with_rollout(tmp_path, test)


# -- drain, stop, loss, start -----------------------------------------------------------------------------


def test_a_drain_ends_when_the_last_turn_has(tmp_path):
    async def test(backend: FakeRollout) -> None:
        rollout = backend.rollout
        at_rest = rollout.drain(1)
        assert rollout.closing(at_rest) == [ev.ReplicaDrained(at_rest, 1)]
        first, second = await generating(backend, 0, 1)
        drain_id = rollout.drain()
        rollout.abort(0, first)
        await rollout.end_of(first)
        assert not rollout.closing(drain_id)
        backend.launcher.server(0).engine.hold(None)
        assert await rollout.end_of(drain_id) == ev.ReplicaDrained(drain_id, 0)
        assert rollout.events.index(rollout.closing(drain_id)[0]) > rollout.events.index(
            rollout.closing(second)[0]
        )

    with_rollout(tmp_path, test)


@pytest.mark.parametrize("ending", ["stop", "loss"])
def test_whatever_a_replica_was_about_ends_with_it(tmp_path, ending):
    async def test(backend: FakeRollout) -> None:
        rollout = backend.rollout
        backend.weights.publish(1)
        ids = await generating(backend, 0, 1)
        backend.launcher.server(0).faults.stuck.add("/pause")
        load_id, drain_id = rollout.load(), rollout.drain()
        await asyncio.sleep(0)
        before = len(rollout.events)
        if ending == "stop":
            stop_id = rollout.stop()
            assert await rollout.end_of(stop_id) == ev.ReplicaStopped(stop_id, 0)
        else:
            assert rollout.engines.lose(0)
            assert not rollout.engines.lose(0)
        kind = FailureKind.ABORTED if ending == "stop" else FailureKind.REPLICA_LOST
        told = rollout.events[before:]
        if ending == "loss":
            assert told.pop(0) == ev.ReplicaLost(0)
        else:
            assert told.pop() == ev.ReplicaStopped(stop_id, 0)
        assert [event.closes for event in told] == [*ids, load_id, drain_id]
        assert {event.kind for event in told} == {kind}
        assert [event.output_tokens for event in told[:2]] == [31, 31]

    with_rollout(tmp_path, test)


@pytest.mark.parametrize("death", ["process", "unhealthy", "connection"])
def test_a_death_is_noticed_told_first_and_the_reason_noted(tmp_path, death):
    async def test(backend: FakeRollout) -> None:
        rollout, running = backend.rollout, backend.launcher.of(0)
        ids = await generating(backend, 0, 1)
        before = len(rollout.events)
        if death == "process":
            await running.die()
        elif death == "unhealthy":
            running.server.faults.unhealthy = True
        else:
            await running.server.stop()
        await rollout.until(lambda: len(rollout.events) == before + 3)
        lost, *failed = rollout.events[before:]
        assert lost == ev.ReplicaLost(0)
        assert [(event.closes, event.kind, event.output_tokens) for event in failed] == [
            (submit_id, FailureKind.REPLICA_LOST, 31) for submit_id in ids
        ]
        (note,) = rollout.notes
        assert ("ended with status 1" if death == "process" else "health checks in a row failed") in note
        assert note.endswith("out of luck")
        assert type(await rollout.end_of(rollout.submit(0, replica=1))) is ev.TurnFinished

    with_rollout(tmp_path, test)


@pytest.mark.parametrize("down", ["stopped", "lost"])
def test_what_is_asked_of_a_replica_that_is_down_fails_until_it_is_started(tmp_path, down):
    async def test(backend: FakeRollout) -> None:
        rollout = backend.rollout
        await rollout.end_of(rollout.submit(0))
        backend.weights.publish(1)
        if down == "stopped":
            await rollout.end_of(rollout.stop())
        else:
            rollout.engines.lose(0)
        for ask in (lambda: rollout.submit(0), rollout.load, rollout.drain, rollout.stop):
            (failed,) = rollout.closing(ask())
            assert failed.kind is FailureKind.REPLICA_LOST
        start_id = rollout.start()
        assert (await rollout.end_of(rollout.start())).kind is FailureKind.REFUSED
        ready = await rollout.end_of(start_id)
        assert (type(ready), ready.weight_version) == (ev.ReplicaReady, 1)
        turn = await rollout.end_of(rollout.submit(0, turn=1))
        assert (turn.cached_tokens, turn.version_token_sum) == (0, 300)
        assert list(backend.store.ended[-1][2].token_ids) == expected(backend.store.contexts[0][:400], 300, 1)

    with_rollout(tmp_path, test)


@pytest.mark.parametrize(("replica", "tp"), [(0, 1), (1, 2)])
def test_a_start_of_what_runs_or_had_another_size_is_refused(tmp_path, replica, tp):
    async def test(backend: FakeRollout) -> None:
        if tp == 2:
            backend.rollout.engines.lose(1)
        failed = backend.rollout.closing(backend.rollout.start(replica, tp))
        assert [event.kind for event in failed] == [FailureKind.REFUSED]

    with_rollout(tmp_path, test)


def test_a_replica_is_started_in_answer_to_its_loss_and_lives_on(tmp_path):
    async def test(backend: FakeRollout) -> None:
        rollout, started = backend.rollout, []
        rollout.react = lambda event: started.append(rollout.start()) if type(event) is ev.ReplicaLost else 0
        for _ in range(3):
            (submit_id,) = await generating(backend, 0)
            rollout.engines.lose(0)
            assert rollout.closing(submit_id)[0].output_tokens == 31
            assert type(await rollout.end_of(started[-1])) is ev.ReplicaReady
        turn = await rollout.end_of(rollout.submit(0))
        assert turn.output_tokens == 300 - 3 * 31
        assert backend.store.contexts[0] == [1] * 100 + expected([1] * 100, 300)

    with_rollout(tmp_path, test)


def test_a_restart_brings_weights_that_were_published_while_it_came_up(tmp_path):
    async def test(backend: FakeRollout) -> None:
        rollout = backend.rollout
        rollout.engines.lose(0)
        start_id = rollout.start()
        await spin(lambda: len(backend.launcher.launched) == 3)
        backend.weights.publish(1)
        assert (await rollout.end_of(start_id)).weight_version == 1
        assert backend.weights.sent == ["join 0", "send 0"]

    with_rollout(tmp_path, test, direct=True)


def test_an_engine_of_somebody_else_gets_the_weights_that_it_should_have(tmp_path):
    async def test(backend: FakeRollout) -> None:
        backend.launcher.loads_model = False
        await backend.rollout.engines.boot()
        assert [backend.launcher.server(i).engine.weights for i in range(2)] == [0, 0]
        assert backend.rollout.events[0].weight_version == 0

    with_rollout(tmp_path, test, boot=False)


def test_a_start_that_fails_names_engine_and_log_and_may_be_tried_again(tmp_path):
    async def test(backend: FakeRollout) -> None:
        rollout = backend.rollout
        rollout.engines.lose(0)
        backend.launcher.fail_next = 1
        failed = await rollout.end_of(rollout.start())
        assert (type(failed), failed.kind) == (ev.ActionFailed, FailureKind.ENGINE_ERROR)
        assert "its engine ended with status 1 before it was healthy" in failed.message
        assert "\n" not in failed.message
        assert rollout.notes[-1].endswith("last lines of engine.log:\nout of luck")
        assert type(await rollout.end_of(rollout.start())) is ev.ReplicaReady

    with_rollout(tmp_path, test)


def test_a_boot_that_fails_leaves_nothing_behind(tmp_path):
    async def test(backend: FakeRollout) -> None:
        backend.launcher.fail_next = 1
        with pytest.raises(EngineStartError, match="before it was healthy"):
            await backend.rollout.engines.boot()
        assert backend.rollout.events == []
        for _, _, running in backend.launcher.launched:
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection("127.0.0.1", urlsplit(running.server.base_url).port)

    with_rollout(tmp_path, test, boot=False)


def test_an_engine_that_never_becomes_healthy_is_given_up(tmp_path):
    async def test(backend: FakeRollout) -> None:
        launch = backend.launcher.launch

        async def sick(plan, model_path):
            running = await launch(plan, model_path)
            running.server.faults.unhealthy = True
            return running

        backend.launcher.launch = sick
        with pytest.raises(EngineStartError, match=r"was not healthy after 0.05 s; last lines of engine.log"):
            await backend.rollout.engines.boot()

    with_rollout(tmp_path, test, boot=False, num_replicas=1, startup_timeout_s=0.05)


@pytest.mark.parametrize(
    "cause", ["ValueError: No available memory", "torch.OutOfMemoryError: CUDA out of memory"]
)
def test_the_engine_cores_error_comes_before_the_last_lines(cause):
    log = [
        "KeyError: of an earlier start",
        f"(EngineCore pid=7) ERROR [core.py:1510] {cause}.",
        *["  File of the API server"] * 60,
        "RuntimeError: Engine core initialization failed. See root cause above. Failed core proc(s): {}",
    ]
    process = SimpleNamespace(log_path="engine.log", log_tail=lambda count: "\n".join(log[-count:]))
    engine = LaunchedEngine(process, SimpleNamespace(address="127.0.0.1"), 1)
    assert engine.log_tail(20).splitlines()[0] == f"{cause}; last lines of engine.log:"
    log.append("ValueError: of the API server")
    assert engine.log_tail(1) == "last lines of engine.log:\nValueError: of the API server"
