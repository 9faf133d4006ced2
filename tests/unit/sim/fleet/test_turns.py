"""A turn-level pipeline, alone: what its controller hears when the pool moves its ranks."""

import pytest

from libra.core import events as ev
from libra.core.errors import UserError
from libra.core.ids import FailureKind, ReplicaStatus
from sim.engine.clock import Clock
from sim.fleet.pipeline_model import work_times
from tests.support.turning import TURNS, Host, pipeline_in, serving


def built(folder, changes=None):
    host = Host(pipeline_in(folder, changes))
    host.build()
    return host


@pytest.fixture
def host(tmp_path):
    return built(tmp_path)


def test_a_rollout_waits_for_a_rank_and_leaves_nothing_on_the_clock_meanwhile(host):
    host.run_until(lambda: not host.clock.num_pending)
    assert [replica.status for replica in host.view.replicas.values()] == [ReplicaStatus.ASLEEP] * 4
    assert not host.events(ev.TurnFinished, ev.RunEnding)
    host.wake(3)
    host.finish()
    host.check_all_there()


def test_a_rank_that_goes_to_sleep_in_mid_rollout_loses_no_trajectory(host):
    host.toggle(0)
    host.wake(1)
    host.run_for(0.3)
    host.sleep(0)
    assert serving(host) == {1}
    host.wake(2)
    host.run_until(lambda: host.view.replicas[1].num_turns)
    host.sleep(1)
    host.finish()
    host.check_all_there()
    failed = host.events(ev.TurnFailed)
    assert {(event.kind, event.replica_id) for event in failed} == {
        (FailureKind.ABORTED, 0),
        (FailureKind.ABORTED, 1),
    }
    assert any(event.output_tokens for event in failed)  # which are in the context, and not generated again


def test_ranks_that_serve_are_synced_and_others_wake_with_the_newest_weights(host):
    host.wake(0)
    host.run_until(lambda: host.events(ev.WeightsLoaded))
    host.wake(1)
    assert [host.view.replicas[rank].weight_version for rank in (0, 1)] == [1, 1]
    assert [event.replica_id for event in host.events(ev.WeightsLoaded)] == [0]


@pytest.mark.parametrize("has_begun_to_read", [False, True])
def test_weights_published_while_a_rank_wakes_are_read_as_well(host, tmp_path, has_begun_to_read):
    """No rank begins to serve with older weights than those published last."""
    rehearsal = built(tmp_path)
    for each in (rehearsal, host):
        each.wake(0)
    rehearsal.run_until(lambda: rehearsal.events(ev.WeightsPublished))
    wake_s, load_s = host.plan.spec.costs.wake_s, work_times(host.plan.resolved.experiment, 1).load_s
    ahead_s = wake_s - load_s / 2 if has_begun_to_read else (wake_s - load_s) / 2
    host.run_for(rehearsal.now_s - ahead_s - host.now_s)
    began_s = host.now_s
    host.wake(1)
    assert host.now_s - began_s == pytest.approx(wake_s + load_s * has_begun_to_read)
    assert host.view.replicas[1].weight_version == 1


def test_a_rank_finishes_loading_weights_before_it_sleeps(host):
    host.wake(0)
    host.run_until(lambda: host.view.replicas[0].loading)
    host.sleep(0)
    assert len(host.events(ev.WeightsLoaded)) == 1
    assert not serving(host)


def test_a_rank_put_to_sleep_while_it_wakes_never_serves(host):
    """As when the pipeline is told to stop."""
    told = []
    host.pipeline.wake(0, told.append)
    host.pipeline.sleep(0, told.append)
    host.run_until(lambda: not host.clock.num_pending)
    assert [type(error) for error in told] == [UserError, type(None)]
    assert not serving(host)


@pytest.mark.parametrize("router", ["load_balance", "cmlfq_cost", "oracle"])
def test_recorded_steps_replay(tmp_path, router):
    """Decisions follow from the events alone; foresight is the world's, and has the same to say when asked again."""
    host = built(tmp_path, {"heterogeneous_rollout": {"scheduling": {"scheduler_type": router}}})
    host.wake(0, 1)
    for rank in range(2):
        host.run_for(0.5)
        host.sleep(rank)
        host.wake(rank)
    host.finish()
    host.check_replay()


def test_two_pipelines_on_one_clock_do_what_each_does_alone(tmp_path):
    """Their engines reach step boundaries at the same ticks, since their workloads are equal."""

    def play(count):
        clock = Clock()
        hosts = [Host(pipeline_in(tmp_path), clock) for _ in range(count)]
        hosts[-1].build()
        for one in hosts:
            one.toggle(0)
            one.toggle(1)
        for one in hosts:
            one.finish()
            one.check_all_there()
        return [repr(one.steps) for one in hosts]  # a reward that nobody knows equals no other

    assert play(2) == play(1) * 2


def test_a_step_that_ends_as_its_rank_is_taken_counts_alike_in_both_engines(tmp_path):
    """One pipeline's turn ends, and at that tick the pool takes the rank of another, which is in step with it but has
    further to go. Engines of one index would take each other's step boundaries for their own."""
    longer = TURNS.replace("300,400", "300,420").replace("500,900", "500,920")
    longer = longer.replace("200,150", "200,170").replace("900,1200", "900,1220")

    def play(engine):
        clock, changes = Clock(), {"sim": {"engine": engine}}
        pair = [
            Host(pipeline_in(tmp_path / engine / name, changes, turns=turns), clock)
            for name, turns in (("first", TURNS), ("second", longer))
        ]
        first, second = pair
        taken = []

        def take(step):
            if isinstance(step.event, ev.TurnFinished) and not taken:
                taken.append(step.now_s)
                clock.call_later(0, lambda: second.toggle(0))

        first.on_step = take
        second.build()
        for one in pair:
            one.toggle(0)
        second.run_for(20.0)
        assert not second.events(ev.TurnFinished)
        assert {event.failed_s for event in second.events(ev.TurnFailed)} == set(taken)
        return repr(second.steps)

    assert play("skip") == play("reference")


def test_what_a_pool_cannot_give_is_refused(tmp_path):
    with pytest.raises(UserError, match="partial_rollout: without it"):
        pipeline_in(tmp_path, {"partial_rollout": False, "max_head_offpolicyness": 1})
    with pytest.raises(UserError, match=r"sim\.faults\.replica_loss: "):
        pipeline_in(tmp_path, {"sim": {"faults": {"replica_loss": {"mean_time_between_losses_s": 9.0}}}})
