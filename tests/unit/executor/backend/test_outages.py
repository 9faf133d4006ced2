"""A run waits for a service that is down. The outage is never scored, and a lasting one stops the run."""

import asyncio

import pytest

from libra.core.ids import EndReason
from tests.support.quiz_runs import quiz, rewards_by_answer, train_on
from tests.support.scripted import read_rows
from tests.support.virtual_time import use_virtual_time

GROUP = ["1", "-1", "2", "-2"]
EARNED = {answer: float(answer) for answer in GROUP}


def assert_nothing_lost(run, num_steps):
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
    rows = [(row["prompts"], row["dropped"], row["limits"]) for row in run.steps]
    assert rows == [([number], {}, {}) for number in range(num_steps)]
    assert [rewards_by_answer(run, step) for step in run.trainer.batches] == [EARNED] * num_steps


@pytest.mark.parametrize(
    ("down", "error", "first_s"),
    [
        ("reset", "ConnectionRefusedError", 0),
        ("start_sandbox", "RuntimeError", 1.5),
        ("start_sandbox", "EnvironmentFailed", 1.5),
        ("step", "RuntimeError", 1.5),
        ("tool", "EnvironmentFailed", 0),
        ("score", "ConnectionRefusedError", 0),
        ("score", "RuntimeError", 1.5),
    ],
)
def test_training_loses_nothing_to_a_minutes_outage(tmp_path, monkeypatch, capsys, down, error, first_s):
    use_virtual_time(monkeypatch)
    task = quiz(tmp_path, down=down, error=error, down_s=[first_s, first_s + 60])
    assert_nothing_lost(train_on(tmp_path, task, *[GROUP] * 4), 4)
    said = capsys.readouterr().err
    assert (
        said.count("episodes are waiting for a service") == said.count("no episode waits for a service") == 1
    )


@pytest.mark.parametrize(
    ("form", "is_vague"), [("reward", False), ("reward", True), ("group_reward", True), ("agent", False)]
)
def test_a_reward_function_or_an_agent_waits_for_its_service(tmp_path, form, is_vague):
    def begin_after_the_first_step(run):
        step = run.trainer.step

        async def then_down(batch, version):
            (tmp_path / "begins").write_text("1.5")
            return await step(batch, version)

        run.trainer.step = then_down

    settings = {"reward_on_error": 0} if (form, is_vague) == ("reward", False) else {}
    task = quiz(tmp_path, form, {"is_vague": is_vague}, **settings)
    run = train_on(tmp_path, task, GROUP, GROUP, on_driver=begin_after_the_first_step)
    assert (tmp_path / "down").exists()
    assert_nothing_lost(run, 2)
    assert len(run.trainer.batches[2].samples) == 4  # A replayed agent goes on in the same sequence.


def test_the_status_shows_the_wait(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    seen = []

    async def look(run):
        await asyncio.sleep(30)
        seen.extend([run.backend.status.line(30), run.backend.status.waiting_for()])

    task, sets = quiz(tmp_path, down="score", down_s=[1.5, 60]), ["max_head_offpolicyness=3"]
    run = train_on(tmp_path, task, *[GROUP] * 4, sets=sets, during=look)
    assert (run.outcome.error, len(seen)) == (None, 2)
    assert all(
        "a service that has been failing for 2" in each and "the service is down" in each for each in seen
    )


@pytest.mark.parametrize("down", ["start_sandbox", "tool", "score"])
def test_an_outage_changes_no_evaluation(tmp_path, monkeypatch, down):
    use_virtual_time(monkeypatch)

    def curve(out, down_s):
        environment = f"{{down: {down}, down_s: {down_s}}}"
        sets = ["total_steps=1", f"executor.evaluation={{max_tasks: 12, environment: {environment}}}"]
        run = train_on(tmp_path, quiz(tmp_path), ["1", "1"], ["-1"], ["3"], sets=sets, out=out)
        return [row | {"duration_s": row["duration_s"] > 55} for row in read_rows(run.root / "eval.jsonl")]

    sound, disturbed = curve("sound", [0, 0]), curve("disturbed", [1.5, 61.5])
    assert disturbed == [sound[0] | {"duration_s": True}, sound[1]]


@pytest.mark.parametrize(
    ("down", "error"),
    [("start_sandbox", "EnvironmentFailed"), ("score", "RuntimeError"), ("tool", "RuntimeError")],
)
def test_a_service_that_stays_down_stops_the_run_after_a_checkpoint(tmp_path, monkeypatch, down, error):
    use_virtual_time(monkeypatch)
    task = quiz(tmp_path, down=down, error=error, down_s=[2.5, 1e6])
    sets = ["executor.checkpoint.interval_steps=0"]
    stopped = train_on(tmp_path, task, *[GROUP] * 4, sets=sets)
    assert "episodes have been failing for 180 s, the last with: " in str(stopped.outcome.error)
    assert "the service is down" in str(stopped.outcome.error)
    assert [path.name for path in stopped.root.glob("checkpoints/step-*")] == [
        f"step-{len(stopped.steps):06d}"
    ]
    resumed = train_on(
        tmp_path, task, *[GROUP] * 4, sets=sets
    )  # The service works for the first 2.5 s again.
    assert resumed.outcome.error is None
    assert [row["prompts"] for row in resumed.steps] == [[0], [1], [2], [3]]
