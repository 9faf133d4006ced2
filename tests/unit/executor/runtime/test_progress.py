"""A real run whose policy makes no progress, or fails, ends with one line and a checkpoint, and resumes."""

import pytest

from executor.runtime.supervisor import ending_of
from executor.storage.checkpoints import version_reached
from executor.storage.run_state import Exit
from libra.core.errors import PolicyError
from libra.core.ids import EndReason
from sim.validation.replay import replay
from tests.support import spinning
from tests.support.fake_run import FakeTrainer, run_fake


@pytest.fixture(autouse=True)
def _low_limits(monkeypatch):
    for name in ("_MIN_UNSTARTED_GROUPS", "_MIN_DISCARDED_GROUPS", "_MIN_FUTILE_EVENTS"):
        monkeypatch.setattr(f"libra.core.livelock.{name}", 100)


def run_with(folder, policy, *sets, **options):
    admission = f"policies.admission={{kind: '{spinning.__name__}:{policy}', prefetch_trajectories: 8}}"
    sets = (admission, "total_steps=12", "executor.checkpoint.interval_steps=50", *sets)
    return run_fake(folder, *sets, limit_s=200, **options)


@pytest.mark.parametrize(
    ("policy", "cause"),
    [
        (
            "SkipsAll",
            "prompts went by without a start: policy SkipsAll leaves them out as skipped (solved); let",
        ),
        ("RequeuesArrivals", "without a start: policy RequeuesArrivals leaves them out as requeued"),
        ("Hoards", "without a start: policy Hoards only fetches more"),
        ("RequeuesStarted", "none was kept: policy RequeuesStarted leaves them out as requeued"),
        ("DropsFinished", "none was kept: policy DropsFinished leaves them out as surplus"),
        ("Ticks", "policy Ticks only waits for its timer 'tick'"),
        ("Waits", "nothing is in flight and no policy schedules"),
        ("Raises", "RuntimeError: a defect"),
        ("Stops", "enough"),
        ("BreaksAnInvariant", "invariant I6"),
    ],
)
def test_the_run_ends_with_its_weights_saved_and_resumes(tmp_path, monkeypatch, policy, cause):
    run = run_with(tmp_path, policy, trainer=FakeTrainer(step_s=0.05))
    ending = ending_of(run.outcome)
    assert (ending.status, ending.why.count("\n")) == (Exit.FAILED, 0)
    assert cause in ending.why
    assert version_reached(run.root / "checkpoints") == run.trainer.version >= 2
    assert replay(run.outcome.attempt).difference == ""
    monkeypatch.setattr(spinning.Turns, "from_step", 100)
    resumed = run_with(tmp_path, policy)
    assert resumed.outcome.reason is EndReason.STEPS_DONE
    assert [step["version"] for step in resumed.steps] == list(range(1, 13))
    assert len(set(resumed.prompts)) == 24


def test_fetching_from_an_exhausted_source_ends_the_run(tmp_path, monkeypatch):
    run = run_with(tmp_path, "FetchesPastTheEnd", "workload.max_prompts=8")
    assert "policy FetchesPastTheEnd keeps fetching prompts after the last" in ending_of(run.outcome).why
    assert version_reached(run.root / "checkpoints") == run.trainer.version >= 2
    monkeypatch.setattr(spinning.Turns, "from_step", 100)
    resumed = run_with(tmp_path, "FetchesPastTheEnd", "workload.max_prompts=8")
    assert (resumed.outcome.reason, sorted(resumed.prompts)) == (EndReason.COMPLETED, list(range(8)))


def test_a_distant_timer_does_not_hold_the_gpus(tmp_path, monkeypatch):
    monkeypatch.setattr("libra.core.livelock._MAX_IDLE_S", 0.5)
    monkeypatch.setattr(spinning.Ticks, "delay_s", 1e6)
    assert "nothing was in flight for 0.5 s" in ending_of(run_with(tmp_path, "Ticks").outcome).why


def test_a_policy_may_skip_most_prompts(tmp_path):
    assert run_with(tmp_path, "SkipsMost").outcome.reason is EndReason.STEPS_DONE


def test_a_policy_may_skip_all_that_the_last_step_does_not_need(tmp_path):
    run = run_with(tmp_path, "SkipsAll", "total_steps=3", trainer=FakeTrainer(step_s=0.3))
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)


@pytest.mark.parametrize(("fail_at", "saved"), [(0, 3), (3, 0)], ids=["ends well", "fails too"])
def test_the_step_in_flight_is_waited_for_and_saved_only_if_it_ends_well(tmp_path, fail_at, saved):
    drivers = []

    class Overtaken(FakeTrainer):
        async def step(self, batch, version):
            if version == 3:
                drivers[0].fail(PolicyError("a defect"))
            return await super().step(batch, version)

    trainer = Overtaken(step_s=0.05, fail_at=fail_at)
    run = run_with(tmp_path, "SkipsMost", trainer=trainer, on_driver=lambda run: drivers.append(run.driver))
    assert ending_of(run.outcome).why == "a defect"
    assert version_reached(run.root / "checkpoints") == saved
