"""A tenant with engines, alone: what its pipeline's controller hears when others move its ranks."""

import pytest

from libra.core import events as ev
from libra.core.errors import UserError
from libra.core.ids import NO_ACTION, FailureKind, ReplicaStatus
from libra.fleet.member import Work
from sim.model.clock import Clock
from tests.support.turning import TURNS, Host, pipeline_in, played_by, serving


@pytest.fixture
def host(tmp_path):
    made = Host(pipeline_in(tmp_path))
    made.build()
    return made


def test_engines_are_known_and_asleep_once_they_are_built(host):
    assert [replica.status for replica in host.tenant.view.replicas.values()] == [ReplicaStatus.ASLEEP] * 4
    assert host.tenant.inflight_tokens() == (0, 0, 0, 0)


def test_a_rank_that_goes_to_sleep_in_mid_rollout_loses_no_trajectory(host):
    host.wake(0, 1)
    host.tenant.perform(Work.DISPATCH, 0, lambda _: None)
    host.run_for(0.6)
    before = host.tenant.inflight_tokens()
    assert before[0] > 0 < before[1]
    host.sleep(0)
    assert serving(host) == {1}
    assert host.tenant.inflight_tokens()[0] == 0
    host.wake(2)
    host.run_for(0.6)  # until rank 1 generates again
    host.sleep(1)
    host.do(Work.ROLLOUT, 0)
    host.check_all_there(1)
    failed = host.events(ev.TurnFailed)
    assert {(event.kind, event.replica_id) for event in failed} == {
        (FailureKind.ABORTED, 0),
        (FailureKind.ABORTED, 1),
    }
    assert any(event.output_tokens for event in failed)  # which are in the context, and not generated again
    assert {event.replica_id for event in host.events(ev.TurnFinished)} == {1, 2}


def test_a_rollout_waits_for_a_rank_and_leaves_nothing_on_the_clock_meanwhile(host):
    host.tenant.perform(Work.DISPATCH, 0, lambda _: None)
    ended = host.begin(Work.ROLLOUT, 0)
    host.clock.run()
    assert not ended
    assert host.clock.num_pending == 0
    assert host.tenant.completed() == 0
    host.wake(3)
    while not ended:
        host.clock.run()
    host.check_all_there(1)


def test_progress_is_that_of_the_rollout_under_way(host):
    host.wake(0)
    seen = []
    for step in range(2):
        host.tenant.perform(Work.DISPATCH, step, lambda _: None)
        ended = host.begin(Work.ROLLOUT, step)
        while not ended:
            seen.append(host.tenant.completed())
            host.clock.run() if not host.clock.num_pending else host.run_for(0.5)
        assert host.tenant.completed() == 0
        host.train(step)
    assert set(seen) <= set(range(9))
    assert {0, 8} & set(seen)
    host.check_all_there(2)


def test_a_train_step_takes_as_long_as_its_rollout_is_large(host):
    host.wake(0, 1, 2, 3)
    host.do(Work.DISPATCH, 0)
    host.do(Work.ROLLOUT, 0)
    contexts = sum(context for _, _, context in played_by(host.pipeline, 8).values())
    before_s = host.now_s
    host.do(Work.TRAIN, 0)
    assert host.now_s - before_s == pytest.approx(host.pipeline.times.step_s(contexts, 8))


def test_ranks_that_serve_are_synced_and_others_wake_with_the_newest_weights(host):
    host.wake(0)
    host.do(Work.DISPATCH, 0)
    host.do(Work.ROLLOUT, 0)
    host.do(Work.TRAIN, 0)
    host.do(Work.PUBLISH, 0)
    replicas = host.tenant.view.replicas
    assert replicas[0].weight_version == 0
    host.wake(1)
    assert replicas[1].weight_version == 1
    host.do(Work.SYNC, 0)
    assert replicas[0].weight_version == 1
    loaded = host.events(ev.WeightsLoaded)
    assert [(event.replica_id, event.closes) for event in loaded] == [(0, NO_ACTION)]


def test_weights_published_while_a_rank_wakes_are_read_as_well(host):
    """No rank begins to serve with older weights than those published last."""
    host.wake(0)
    host.do(Work.DISPATCH, 0)
    host.do(Work.ROLLOUT, 0)
    published = host.begin(Work.PUBLISH, 0)
    times, wake_s = host.pipeline.times, host.pipeline.spec.costs.wake_s
    host.run_for(times.publish_s - (wake_s - times.load_s) / 2)
    began_s = host.now_s
    host.toggle(1)
    host.settle()
    assert published
    assert host.now_s - began_s == pytest.approx(wake_s)
    # Again, but the weights come when it has begun to read.
    host.sleep(1)
    host.begin(Work.PUBLISH, 1)
    host.run_for(times.publish_s - wake_s + times.load_s / 2)
    began_s = host.now_s
    host.toggle(1)
    host.settle()
    assert host.now_s - began_s == pytest.approx(wake_s + times.load_s)
    assert host.tenant.view.replicas[1].weight_version == 2


def test_a_sync_does_not_wait_for_a_rank_that_fell_asleep(host):
    host.wake(0)
    host.do(Work.DISPATCH, 0)
    host.do(Work.ROLLOUT, 0)
    host.do(Work.PUBLISH, 0)
    ended = host.begin(Work.SYNC, 0)
    host.run_for(host.pipeline.times.load_s / 2)
    assert not ended
    host.sleep(0)
    host.run_for(0.0)
    assert ended
    assert not host.events(ev.WeightsLoaded)


def test_a_rank_put_to_sleep_while_it_wakes_never_serves(host):
    """As when the pipeline is told to stop."""
    told = []
    host.tenant.wake(0, told.append)
    host.tenant.sleep(0, told.append)
    host.clock.run()
    assert [type(error) for error in told] == [UserError, type(None)]
    assert not serving(host)


@pytest.mark.parametrize("router", ["load_balance", "cmlfq_cost", "oracle"])
def test_recorded_steps_replay(tmp_path, router):
    """Decisions follow from the events alone; foresight is the world's, and has the same to say when asked again."""
    changes = {"heterogeneous_rollout": {"scheduling": {"scheduler_type": router}}}
    host = Host(pipeline_in(tmp_path, changes))
    host.build()
    host.wake(0, 1)
    for step in range(2):
        host.do(Work.DISPATCH, step)
        host.run_for(0.5)
        host.sleep(step)
        host.wake(step)
        host.do(Work.ROLLOUT, step)
        host.train(step)
    host.tenant.close()
    host.check_replay()


def test_two_tenants_on_one_clock_do_what_each_does_alone(tmp_path):
    """Their engines reach step boundaries at the same ticks, since their workloads are equal."""

    def play(*hosts):
        """All at the same ticks."""
        for work in (Work.BUILD_ENGINES, Work.DISPATCH, Work.ROLLOUT):
            if work is Work.DISPATCH:
                for one in hosts:
                    one.toggle(0)
                    one.toggle(1)
            ended = [one.begin(work, 0) for one in hosts]
            while not all(ended):
                hosts[0].clock.run()
        return [one.steps for one in hosts]

    (alone,) = play(Host(pipeline_in(tmp_path / "alone")))
    clock = Clock()
    first, second = play(*[Host(pipeline_in(tmp_path / name), clock) for name in ("first", "second")])
    assert repr(first) == repr(second) == repr(alone)  # a reward that nobody knows equals no other
    assert any(isinstance(step.event, ev.TrajectoryFinished) for step in alone)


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
        for work in (Work.BUILD_ENGINES, Work.DISPATCH):
            ended = [one.begin(work, 0) for one in pair]
            while not all(ended):
                clock.run()
        for one in pair:
            one.toggle(0)
        second.run_for(20.0)
        assert not second.events(ev.TurnFinished)
        assert {event.failed_s for event in second.events(ev.TurnFailed)} == set(taken)
        return repr(second.steps)

    assert play("skip") == play("reference")


def test_rollouts_beyond_the_workload_are_refused(tmp_path):
    host = Host(pipeline_in(tmp_path, {"workload": {"repeat": 2}}))
    host.build()
    host.wake(0)
    host.do(Work.DISPATCH, 0)
    host.do(Work.ROLLOUT, 0)
    with pytest.raises(UserError, match="0 trajectories are left for a rollout of 8"):
        host.do(Work.DISPATCH, 1)


def test_what_a_pool_cannot_give_is_refused(tmp_path):
    with pytest.raises(UserError, match="partial_rollout: without it"):
        pipeline_in(tmp_path, {"partial_rollout": False, "max_head_offpolicyness": 1})
    with pytest.raises(UserError, match=r"sim\.faults\.replica_loss: "):
        pipeline_in(tmp_path, {"sim": {"faults": {"replica_loss": {"mean_time_between_losses_s": 9.0}}}})
