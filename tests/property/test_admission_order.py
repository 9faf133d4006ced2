"""A subclass of `Admission` may start its backlog in any order, and can react to the job's slots."""

import pytest

import sim
from libra.api import (
    Admission,
    AdmissionConfig,
    SlotUsage,
    StartTrajectory,
    ToolReturned,
    TrajectoryFinished,
    TrajectoryStarted,
)
from libra.config.document import load_document
from libra.job.resolve import resolve
from libra.record.reader import Run
from sim.backend.config import SimConfig
from tests.support.whole_system.draw import draw_scripts
from tests.support.whole_system.job import Script, Turn, plain_job
from tests.support.whole_system.play import play_cleanly


class SlowestFirst(Admission):
    """Sorts the whole backlog by each prompt's time in the last epoch."""

    ignores = frozenset()

    def __init__(self, config: AdmissionConfig, rng):
        super().__init__(config, rng)
        self.began, self.seconds = {}, {}

    def on_event(self, now, event, view):
        if isinstance(event, TrajectoryStarted):
            self.began[event.trajectory_id] = now
        if isinstance(event, TrajectoryFinished):
            self.seconds[view.trajectories[event.trajectory_id].prompt_id] = (
                now - self.began[event.trajectory_id]
            )
        return super().on_event(now, event, view)

    def order(self, view, num_groups):
        return sorted(view.backlog.values(), key=lambda each: -self.seconds.get(each.prompt_id, 0))


class Shuffled(Admission):
    """Tears all groups apart, anew for each call."""

    def __init__(self, config: AdmissionConfig, rng):
        super().__init__(config, rng)
        self.rng = rng

    def order(self, view, num_groups):
        backlog = list(view.backlog.values())
        return [backlog[each] for each in self.rng.permutation(len(backlog))]


class FirstSamplesOnly(Admission):
    def order(self, view, num_groups):
        return [each for each in view.backlog.values() if each.sample_index == 0]


class PausesForSlots(Admission):
    """Starts nothing while a tool call waits for a slot."""

    def on_event(self, now, event, view):
        actions = super().on_event(now, event, view)
        return [
            each for each in actions if not (view.tool_slots.num_waiting and type(each) is StartTrajectory)
        ]


def simulate(job, folder, admission):
    return Run.open(sim.run(job.write(folder), admission=admission, out=folder / "out").directory)


@pytest.mark.parametrize("admission", [SlowestFirst, Shuffled, FirstSamplesOnly])
@pytest.mark.parametrize(("in_flight", "bound"), [(3, 0), (5, 1), (32, 0)])
def test_no_order_of_the_backlog_stalls_a_run(tmp_path, admission, in_flight, bound):
    settings = {"max_concurrent_rollouts": in_flight, "max_head_offpolicyness": bound, "total_steps": 8}
    job = plain_job(draw_scripts(in_flight, 4, 4), settings | {"workload.simulated.num_epochs": 12})
    run = simulate(job, tmp_path, admission)
    assert run.train_steps["num_trajectories"].tolist() == [8] * 8
    assert run.trajectories["drop_reason"].isna().all()


def queueing_job(slots):
    """Three trajectories call a tool at once, and a fourth ends in the meantime."""
    calls, quick = Script((Turn(2, 10), Turn(2, 20))), Script((Turn(20, 0.1),))
    return plain_job(
        [[calls, calls], [calls, quick]] * 6, {"workload.slots": slots, "max_head_offpolicyness": 1}
    )


def test_a_policy_that_waits_for_the_slots_queue_starts_when_a_tool_frees_a_slot(tmp_path):
    job = queueing_job({"calls": 2}).set({"policies.admission.kind": f"{__name__}:PausesForSlots"})
    job.must_agree = True
    played = play_cleanly(job, tmp_path)
    for run in (played.executed, played.simulated):
        starts = [step for step in run.steps() if any(type(each) is StartTrajectory for each in step.actions)]
        assert type(starts[1].event) is ToolReturned
        assert starts[1].now_s == pytest.approx(10.1, abs=0.05)


@pytest.mark.parametrize(
    ("slots", "busiest_tools", "busiest_rewards"),
    [
        (None, SlotUsage(None, 3, 0), SlotUsage(None, 3, 0)),
        ({"calls": 2, "rewards": 1}, SlotUsage(2, 2, 1), SlotUsage(1, 1, 2)),
        ({"calls_per_node": 1, "rewards_are_calls": True}, SlotUsage(1, 1, 3), SlotUsage(1, 1, 3)),
    ],
)
def test_the_view_shows_the_slots_and_their_queue(tmp_path, slots, busiest_tools, busiest_rewards):
    job = queueing_job(slots).set({"max_head_offpolicyness": 0, "total_steps": 1})
    steps = simulate(job, tmp_path, None).steps()
    controller = resolve(load_document(tmp_path / "job.yaml"), {"sim": SimConfig}).build_controller(
        debug=True
    )
    tools, rewards = [], []
    for step in steps:
        controller.handle(step.now_s, step.event)
        tools.append(controller.view.tool_slots)
        rewards.append(controller.view.reward_slots)
    assert max(tools, key=lambda each: each.num_busy + each.num_waiting) == busiest_tools
    assert max(rewards, key=lambda each: each.num_busy + each.num_waiting) == busiest_rewards
    assert (tools[-1].num_busy, rewards[-1].num_busy) == (0, 0)
