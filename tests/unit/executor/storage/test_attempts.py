"""Records and checkpoints across attempts: of a driver that is killed, and of one that is asked to save."""

import asyncio
import errno
import shutil
import time

import pytest

from executor.storage import journal
from executor.storage.checkpoints import Checkpoints, version_reached
from executor.storage.journal import recover
from executor.storage.run_state import RunState
from executor.trainer.client import TrainerLost
from libra.core.errors import UserError
from libra.core.events import TrainStepFinished
from libra.core.ids import EndReason
from libra.results.attempts import attempts_of
from libra.system.locks import take_lock
from sim.cli.main import main as sim_main
from sim.runner.attempts import trained_trajectories
from sim.validation.replay import replay
from tests.support.fake_run import FakeTrainer, PatientTrainer, run_fake

SIX_STEPS = ("total_steps=6", "workload.max_prompts=12", "executor.checkpoint.interval_steps=2")


def assert_each_trained_once(root, by_attempt: dict[str, list[int]]) -> None:
    trained = trained_trajectories(root)
    assert sorted(trained.trajectory_id) == list(range(48))
    assert {name: sorted(set(rows.train_step)) for name, rows in trained.groupby("attempt")} == by_attempt
    assert [replay(attempt).difference for attempt in attempts_of(root)] == [""] * len(by_attempt)


@pytest.fixture
def killed(tmp_path, monkeypatch):
    """The folder as SIGKILL leaves it at the worst moment: step 2 is saved, and its end is not recorded."""
    save = Checkpoints.save

    async def save_and_die(self, progress, save_trainer, **options):
        await save(self, progress, save_trainer, **options)
        if progress.version == 2:
            shutil.copytree(tmp_path / "run", tmp_path / "killed")

    monkeypatch.setattr(Checkpoints, "save", save_and_die)
    run_fake(tmp_path, *SIX_STEPS, trainer=PatientTrainer(fail_at=3))
    return tmp_path / "killed"


def test_the_record_of_a_killed_driver_is_recovered(tmp_path, killed):
    run_fake(tmp_path, *SIX_STEPS, out="killed")
    assert_each_trained_once(killed, {"001": [1, 2], "002": [3, 4, 5, 6]})
    assert sorted(path.name for path in (killed / "attempts").iterdir()) == ["001", "002"]


def test_a_killed_run_is_reported_and_replayed_without_a_resume(tmp_path, killed, capsys):
    journal = (killed / "attempts" / ".001.journal").read_bytes()
    assert (sim_main(["report", str(killed)]), sim_main(["replay", str(killed)])) == (0, 0)
    printed = capsys.readouterr().out
    assert all(words in printed for words in ("the driver was killed", "reward: ", "all actions equal"))
    assert (killed / "report.html").is_file()
    assert (killed / "attempts" / ".001.journal").read_bytes() == journal
    run_fake(tmp_path, *SIX_STEPS, out="killed")
    assert_each_trained_once(killed, {"001": [1, 2], "002": [3, 4, 5, 6]})
    assert sorted(path.name for path in (killed / "attempts").iterdir()) == ["001", "002"]


def test_the_journal_of_a_live_driver_is_left_alone(killed):
    lock = take_lock(killed / ".lock")
    with pytest.raises(UserError, match="wait for its end"):
        attempts_of(killed)
    lock.let_go()
    RunState(phase="running", host="another", heartbeat_at=time.time()).write(killed)
    with pytest.raises(UserError, match="wait for its end"):
        attempts_of(killed)
    RunState(phase="running", host="another", heartbeat_at=time.time() - 100).write(killed)
    assert [path.name for path in attempts_of(killed)] == ["001"]


def test_a_journal_may_be_cut_anywhere(tmp_path, killed):
    whole, counts = (killed / "attempts" / ".001.journal").read_bytes(), []
    for length in (0, 7, *range(len(whole) // 3, len(whole), len(whole) // 7)):
        attempts = tmp_path / str(length)
        attempts.mkdir()
        (attempts / ".001.journal").write_bytes(whole[:length])
        recover(attempts)
        replayed = [replay(path) for path in attempts.iterdir()]
        assert [each.difference for each in replayed] == [""] * (length > 7)
        counts += [each.num_events for each in replayed]
    assert counts == sorted(set(counts))


def test_a_disk_that_is_full_for_a_moment_leaves_no_gap_in_the_record(tmp_path, monkeypatch):
    step_line = journal.step_line

    def fail_once(step):
        if isinstance(step.event, TrainStepFinished) and step.event.version == 3:
            raise OSError(errno.ENOSPC, "No space left on device")
        return step_line(step)

    monkeypatch.setattr(journal, "step_line", fail_once)
    with pytest.raises(OSError, match="No space left"):
        run_fake(tmp_path, *SIX_STEPS, trainer=PatientTrainer())
    monkeypatch.setattr(journal, "step_line", step_line)
    assert_each_trained_once(run_fake(tmp_path, *SIX_STEPS).root, {"001": [1, 2], "002": [3, 4, 5, 6]})


def test_steps_that_were_made_again_count_once(tmp_path):
    run_fake(tmp_path, *SIX_STEPS, trainer=FakeTrainer(fail_at=4))
    assert_each_trained_once(run_fake(tmp_path, *SIX_STEPS).root, {"001": [1, 2], "002": [3, 4, 5, 6]})


@pytest.mark.parametrize("step", [2, 3])
def test_asked_to_save_it_finishes_the_step_under_way_and_no_other(tmp_path, step):
    runs = []

    class Asked(FakeTrainer):
        async def step(self, batch, version):
            if version == step:
                runs[0].backend.save_and_stop(EndReason.TIME_LIMIT)
            return await super().step(batch, version)

    run = run_fake(tmp_path, *SIX_STEPS, trainer=Asked(), on_driver=runs.append)
    assert (run.outcome.reason, run.outcome.figures["num_train_steps"]) == (EndReason.TIME_LIMIT, step)
    assert run.trainer.version == version_reached(run.root / "checkpoints") == step


def test_a_sync_that_fails_because_the_trainer_died_is_the_trainers_loss(tmp_path):
    class Dying(FakeTrainer):
        async def wait_ready(self, timeout_s=0.0):
            if self.version:
                raise TrainerLost("trainer rank 0 ended")

    assert isinstance(run_fake(tmp_path, trainer=Dying(fail_publications=1)).outcome.error, TrainerLost)


def test_a_run_whose_engines_are_all_given_up_does_not_wait_for_its_timers(tmp_path):
    async def lose_all(run):
        await asyncio.gather(*(server.stop() for server in run.servers))

    recovery = "policies.recovery={max_restarts: 0, batch_collection_timeout_s: 3600}"
    assert run_fake(tmp_path, recovery, during=lose_all).outcome.reason is EndReason.STALLED


def test_an_engine_that_dies_before_a_load_is_a_loss_and_no_failed_sync(tmp_path):
    servers = []

    class Killing(FakeTrainer):
        async def publish(self, version, mode, folder=None):
            await servers[0].stop()
            await super().publish(version, mode, folder)

    unwatched = ("executor.engines.health_period_s=60", "policies.recovery.max_restarts=0")
    run = run_fake(tmp_path, *unwatched, trainer=Killing(), on_servers=servers.extend)
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
