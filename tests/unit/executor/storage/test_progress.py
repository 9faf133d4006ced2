"""What an operator is told while a run starts, waits, retries and drops."""

import asyncio
import json
import threading
from contextlib import closing

from executor.cli.main import main
from executor.runtime.supervisor import Supervisor
from executor.storage.plan_file import Entry, PlanFile, StoredPlan
from executor.storage.run_folder import RunFolder
from executor.storage.run_state import RunState
from executor.system import progress
from tests.support import fake_run
from tests.support.virtual_time import use_virtual_time


def supervised(plan, root, trainer, say):
    async def attempt(on_backend):
        run = fake_run.FakeRun(plan, trainer, [], root=root)
        await fake_run._attempt(run, folder, None, None, lambda _: None, lambda run: on_backend(run.backend))
        return run.outcome

    supervisor = Supervisor(root, say, began_at=0, num_gpus=0, max_restarts=0, time_left_s=lambda: 1e9)
    with closing(
        RunFolder.open(root, plan.resolved.tree(), plan.resolved.policy_hashes(), fresh=False)
    ) as folder:
        ending = asyncio.run(supervisor.run(attempt, fake_run.this_machine(), RunState()))
    assert ending.status == 0, ending.why
    return RunState.read(root)


def test_a_wait_that_blocks_its_thread_is_reported_with_the_new_end_of_its_log(tmp_path, monkeypatch):
    monkeypatch.setattr(progress, "QUIET_S", 0.01)
    log, said, has_spoken = tmp_path / "a.log", [], threading.Event()
    log.write_text("an earlier start\n")

    def say(line):
        said.append(line)
        if "ends" in line:
            has_spoken.set()

    with progress.reporting(say, tmp_path), progress.starting("replica 0", "starting", "a.log"):
        with log.open("a") as file:
            file.write("loading 10%\r\x1b[32mloading 60%\x1b[0m\n")
        assert has_spoken.wait(60)
    assert f"replica 0: starting; log {log}" in said
    assert all(line.endswith(f'log {log} ends "loading 60%"') for line in said if "ends" in line)
    assert any(line.startswith("replica 0: ready after") for line in said)


def test_a_run_names_its_components_and_a_train_step_that_lasts(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(progress, "QUIET_S", 0.02)
    monkeypatch.setattr("executor.runtime.supervisor.BEAT_S", 0.01)
    said = []

    class Slow(fake_run.FakeTrainer):
        async def step(self, batch, version):
            printed = ""
            async with asyncio.timeout(60):
                while version == 2 and "| waiting for train step 2" not in printed:
                    await asyncio.sleep(0.01)
                    printed += capsys.readouterr().err
            return await super().step(batch, version)

    state = supervised(fake_run.plan_of(tmp_path), tmp_path / "run", Slow(), said.append)
    assert "replica 1: waiting for its external engine" in said
    assert sorted(state.start_times_s) == ["replica 0", "replica 1"]
    assert main(["status", str(tmp_path / "run")]) == 0
    printed = capsys.readouterr().out
    assert all(
        text in printed for text in ("for engines and trainer to start", "grad norm 1 |", "| engines 0:")
    )


def test_a_checkpoint_that_lasts_is_not_called_a_train_step(tmp_path, monkeypatch, capsys):
    use_virtual_time(monkeypatch)
    monkeypatch.setattr(progress, "QUIET_S", 0.02)
    monkeypatch.setattr("executor.runtime.supervisor.BEAT_S", 0.01)

    class Slow(fake_run.FakeTrainer):
        async def save(self, *args, **options):
            await asyncio.sleep(5)
            return await super().save(*args, **options)

    plan = fake_run.plan_of(tmp_path, "total_steps=2", "executor.checkpoint.interval_steps=1")
    supervised(plan, tmp_path / "run", Slow(), print)
    assert "| waiting for the checkpoint of step 1" in capsys.readouterr().err


def test_retries_and_drops_of_a_late_batch_are_incidents(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    recovery = "policies.recovery={batch_collection_timeout_s: 0.3, batch_collection_max_retries: 2}"
    sets = (recovery, "max_head_offpolicyness=0", "total_steps=1")
    plan = fake_run.plan_with(tmp_path, {"kind": "tests.support.troubles:Stuck"}, *sets)
    incidents = supervised(plan, tmp_path / "run", fake_run.FakeTrainer(), print).incidents
    late = [line.partition("no batch for step 1 within 0.3 s")[2] for line in incidents]
    assert late[0].startswith("; retry 1 of 2")
    assert late[1].startswith("; retry 2 of 2")
    assert late[2].startswith(" and 2 retries; trajectories of unfinished groups that are sampled again: ")


def test_a_dead_run_shows_its_last_wait_and_no_plan_under_way(tmp_path, capsys):
    (tmp_path / "run.json").write_text("{}")
    RunState(phase="running", host="gone", waiting_for=["train step 4"]).write(tmp_path)
    plan = StoredPlan((1, 1, 1, 2, 1, 1, 64), (1,))
    PlanFile(plan, plan.train_layout, [Entry("under way", 3, "a plan")]).write(tmp_path)
    main(["status", str(tmp_path)])
    rows = capsys.readouterr().out.splitlines()
    assert {"last wait    train step 4", "interrupted  step 3: a plan"} <= set(rows)
    main(["status", str(tmp_path), "--json"])
    assert json.loads(capsys.readouterr().out)["plan_history"][0]["kind"] == "interrupted"


def test_the_id_of_an_earlier_job_says_that_the_run_went_on(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("executor.cli.control.job_of", lambda state, root: None)
    root = tmp_path / "run"
    state = supervised(fake_run.plan_of(tmp_path), root, fake_run.FakeTrainer(), lambda line: None)
    for job_id in ("7", "8"):
        state.begin(root, "done", job_id, state.total_steps)
    state.write(root)
    capsys.readouterr()
    assert main(["status", "8"]) == 0
    assert capsys.readouterr().err == ""
    assert main(["status", "7"]) == 0
    assert capsys.readouterr().err == f"note: job 7 was an earlier job of {root}, which continued as job 8\n"


def test_the_status_of_a_finished_run_names_its_model_if_there_is_one(tmp_path, capsys):
    root = tmp_path / "run"
    supervised(fake_run.plan_of(tmp_path), root, fake_run.FakeTrainer(), lambda line: None)
    row = f"model        {root / 'final'}\n"
    assert main(["status", str(root)]) == 0
    assert row in capsys.readouterr().out
    (root / "final").rename(tmp_path / "moved")
    assert main(["status", str(root)]) == 0
    assert row not in capsys.readouterr().out
