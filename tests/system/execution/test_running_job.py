"""`report`, `compare` and `calibrate` read a running job up to its last whole step, and leave it as it is."""

import shutil
from contextlib import closing

import pytest
import yaml

import sim
from executor.storage import run_folder
from executor.storage.journal import recover
from libra.results.attempts import last_attempt
from libra.system.locks import take_lock
from sim.cli.main import main
from sim.results.sweep import open_result
from tests.support.fake_run import PatientTrainer, plan_of, run_fake

JOB = ("total_steps=5", "executor.checkpoint.interval_steps=2", "max_head_offpolicyness=0")


class Watched(PatientTrainer):
    """Calls `look` in the middle of each step."""

    def __init__(self, look):
        super().__init__()
        self.look = look

    async def step(self, batch, version):
        await self.wait_for_checkpoint()
        self.look(version)
        return await super().step(batch, version)


def files_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_the_three_commands_read_a_running_job(tmp_path, capsys):
    root, seen = tmp_path / "run", {}

    def command(*words):
        capsys.readouterr()
        return main([*map(str, words)]), "".join(capsys.readouterr())

    def look(version):
        if version == 1:
            seen["early"] = command("report", root)
        if version == 4:
            before = files_of(root)
            seen["report"] = command("report", root, "--out", tmp_path / "report")
            seen["compare"] = command("compare", root, root)
            seen["calibrate"] = command("calibrate", "--run", root, "--out", tmp_path / "fit.yaml")
            seen["is untouched"] = files_of(root) == before

    assert run_fake(tmp_path, *JOB, trainer=Watched(look), limit_s=600).outcome.error is None
    status, said = seen["early"]
    assert (status, said.count("\n")) == (2, 1)
    assert "no step has finished yet" in said
    assert [seen[name][0] for name in ("report", "compare", "calibrate")] == [0, 0, 0]
    assert "still running" in seen["report"][1]
    assert "3 of 5 steps" in seen["report"][1]
    assert "a: still running" in seen["compare"][1]
    assert "is still running after" in (tmp_path / "report" / "report.html").read_text()
    assert "step_time_factors" in yaml.safe_load((tmp_path / "fit.yaml").read_text())["cost"]["rollout"]
    assert seen["is untouched"]


def test_reads_in_a_loop_survive_a_kill_and_a_resume(tmp_path):
    root, killed, results = tmp_path / "run", tmp_path / "killed", []

    def look(version):
        if version == 4:  # This is what SIGKILL leaves.
            shutil.copytree(root, killed)

    alone = run_fake(tmp_path, *JOB, trainer=Watched(look))
    results.append(open_result(killed))
    resumed = run_fake(
        tmp_path, *JOB, out="killed", trainer=Watched(lambda _: results.append(open_result(killed)))
    )
    results.append(open_result(killed))
    assert resumed.prompts == alone.prompts
    # Tables are read only now, after the resume has removed the journals.
    assert [list(each.train_steps.version) for each in results] == [
        [1, 2, 3],
        [1, 2, 3],
        [3],
        [3, 4],
        [3, 4, 5],
    ]
    assert [each.manifest["exit_reason"] for each in results] == [
        *("failed", "failed", "running", "running", "steps_done")
    ]
    assert [sim.replay(each.directory).difference for each in results] == [""] * 5


@pytest.fixture
def live(tmp_path):
    """A folder as it is during step 3, whose lock is held."""
    live = tmp_path / "live"
    run_fake(
        tmp_path, *JOB, trainer=Watched(lambda step: step == 3 and shutil.copytree(tmp_path / "run", live))
    )
    lock = take_lock(live / ".lock")
    yield live, lock
    lock.let_go()


@pytest.mark.essential
def test_a_step_that_is_half_written_does_not_count(live):
    folder, _ = live
    journal = folder / "attempts" / ".001.journal"
    whole = journal.read_bytes()
    journal.write_bytes(whole[: whole.rindex(b"TrainStepFinished") + 30])
    assert list(open_result(folder).train_steps.version) == [1]
    journal.write_bytes(whole)
    assert list(open_result(folder).train_steps.version) == [1, 2]


def test_a_journal_may_become_a_record_while_it_is_read(live, monkeypatch):
    folder, _ = live

    def recovered_meanwhile(directory):
        recover(directory / "attempts")
        return True

    monkeypatch.setattr("libra.results.attempts._has_driver", recovered_meanwhile)
    assert last_attempt(folder) == folder / "attempts" / "001"


def test_a_readers_look_at_the_lock_does_not_refuse_a_resume(tmp_path, live, monkeypatch):
    folder, lock = live
    monkeypatch.setattr(run_folder.time, "sleep", lambda _: lock.let_go())
    resolved = plan_of(tmp_path, *JOB).resolved
    with closing(run_folder.RunFolder.open(folder, resolved.tree(), resolved.policy_hashes(), fresh=False)):
        assert take_lock(folder / ".lock") is None
