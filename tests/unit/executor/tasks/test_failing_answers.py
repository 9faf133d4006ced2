"""An answer that makes a reward, an environment or an agent fail is trained on, and never above a wrong answer."""

import json
from dataclasses import fields

import pytest

from executor.tasks.episodes import Episode
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support import answers, fake_run
from tests.support.quiz_runs import (
    FORMS,
    RAMBLES,
    SHORT_WAITS,
    dropped_for_errors,
    quiz,
    rewards_by_answer,
    train_on,
)
from tests.support.scripted import read_rows
from tests.support.virtual_time import use_virtual_time


def test_an_episode_has_few_fields():
    assert len(fields(Episode)) <= 20


@pytest.mark.parametrize("form", [*FORMS, "command"])
def test_each_failure_gets_the_reward_of_the_wrong_answer(tmp_path, capsys, form):
    failures = answers.IN_ANY_CODE if form == "environment" else answers.IN_A_PROCESS
    run = train_on(tmp_path, quiz(tmp_path, form), ["1", "-1", RAMBLES, *failures], sets=[SHORT_WAITS])
    assert rewards_by_answer(run) == {"1": 1, "-1": -1, "Hmm": -1} | dict.fromkeys(failures, -1)
    assert (dropped_for_errors(run.steps[0]), sum(run.steps[0]["limits"].values())) == ({}, len(failures) + 1)
    assert "an answer made its episode fail, and was scored -1 (4 so far)" in capsys.readouterr().err
    recorded = Run.open(run.outcome.attempt).trajectories
    assert recorded["ending"].value_counts().drop("", errors="ignore").to_dict() == run.steps[0]["endings"]
    recorded = recorded.query("place == 'trained'")
    assert sorted(recorded["reward"]) == [-1] * (len(failures) + 2) + [1]
    assert replay(run.outcome.attempt).difference == ""


@pytest.mark.parametrize(
    ("form", "limit"),
    [("reward", {"reward_timeout_s": 1}), ("agent", {"timeout_s": 4})],
    ids=["reward", "agent"],
)
def test_a_timeout_that_recurs_with_one_answer_is_scored(tmp_path, form, limit):
    run = train_on(tmp_path, quiz(tmp_path, form, **limit), ["1", "-1", "hangs"], sets=[SHORT_WAITS])
    assert rewards_by_answer(run) == {"1": 1, "-1": -1, "hangs": -1}


def test_a_failure_that_comes_before_any_other_answer_is_scored_once_one_works(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    run = train_on(tmp_path, quiz(tmp_path), ["raises", "1", "-1"], sets=["max_concurrent_rollouts=1"])
    assert rewards_by_answer(run) == {"raises": -1, "1": 1, "-1": -1}


@pytest.mark.parametrize("form", FORMS[:3])
def test_environment_failed_drops_the_episode(tmp_path, form):
    run = train_on(tmp_path, quiz(tmp_path, form), ["1", "-1", "1"], ["1", "-1", "is not the model's fault"],
                   ["1", "-1", "1"], sets=["total_steps=2", SHORT_WAITS])  # fmt: skip
    trained = [sorted(rewards_by_answer(run, step)) for step in run.trainer.batches]
    assert trained == [["-1", "1"]] * 2
    assert run.steps[1]["dropped"]["environment_failed"] == 1


def test_given_rewards_keep_their_meaning(tmp_path):
    group, at_limit = ["1", "-1", "raises", RAMBLES], ["executor.limit_reward=0.5", SHORT_WAITS]
    run = train_on(tmp_path, quiz(tmp_path, "reward"), group, sets=at_limit)
    assert rewards_by_answer(run) == {"1": 1, "-1": -1, "raises": -1, "Hmm": 0.5}
    run = train_on(
        tmp_path, quiz(tmp_path, "reward", reward_on_error=0.25), group, sets=at_limit, out="other"
    )
    assert rewards_by_answer(run) == {"1": 1, "-1": -1, "raises": 0.25, "Hmm": 0.25}


def test_each_source_has_its_own_lowest_reward_and_a_resume_keeps_it(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    task = quiz(tmp_path, sources=["a", "b"])
    groups = ["-3", "1"], ["2", "5"], ["raises", "1"], ["raises", "2"]
    train_on(tmp_path, task, *groups, sets=["total_steps=2"])
    progress = json.loads((tmp_path / "run/checkpoints/step-000002/progress.json").read_text())
    assert progress["lowest_rewards"] == {"a": -3}
    run = train_on(tmp_path, task, *groups)
    assert [rewards_by_answer(run, step)["raises"] for step in (3, 4)] == [-3, 0]


def test_a_length_penalty_does_not_put_a_wrong_answer_below_a_failure(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    long = "-1." + "0" * 190
    run = train_on(tmp_path, quiz(tmp_path), ["1", long, "raises"], sets=["executor.overlong.penalty=1"])
    rewards = rewards_by_answer(run)
    assert rewards["raises"] == rewards[long] < -1


@pytest.mark.parametrize("answer", ["raises", RAMBLES], ids=["whole", "cut off"])
@pytest.mark.parametrize("form", ["reward", "group_reward"])
def test_a_reward_that_fails_on_every_answer_stops_the_run_with_its_traceback(tmp_path, capsys, form, answer):
    sets = [SHORT_WAITS, "policies.recovery.failure_window=20"]
    run = train_on(tmp_path, quiz(tmp_path, form), [answer] * 4, sets=sets)
    assert "have been failing for 2 s, the last with: reward_function" in str(run.outcome.error)
    assert not run.trainer.batches
    said = capsys.readouterr().err
    assert (said.count("Traceback (most recent call last)"), "return float(answer)" in said) == (1, True)


def test_a_high_rate_of_scored_failures_stops_the_run(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    sets = ["policies.recovery.failure_window=20", "total_steps=9"]
    run = train_on(tmp_path, quiz(tmp_path), ["1", "-1", "raises", "raises"], sets=sets)
    assert str(run.outcome.error).startswith("6 of the last 12 episodes failed, the last with: ValueError")


def test_an_evaluation_scores_a_failure_as_low_as_training_has_seen(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    sets = ["total_steps=1", "executor.evaluation={max_tasks: 40}"]
    run = train_on(tmp_path, quiz(tmp_path), ["1", "-4"], *[["1"]] * 38, ["raises"], sets=sets)
    row = read_rows(run.root / "eval.jsonl")[-1]
    assert (row["num_failed"], row["unsolved_reward"]) == (1, -4)
    assert row["reward_mean"] in (pytest.approx(30 / 40), pytest.approx(35 / 40))


@pytest.mark.parametrize("size", [300_000, 10**7])
def test_a_huge_tool_result_ends_its_episode_without_being_tokenized_whole(tmp_path, monkeypatch, size):
    use_virtual_time(monkeypatch)
    lengths, tokenize = [0], fake_run.ByteTokenizer.__call__

    def measured(self, text, **more):
        lengths.append(len(text))
        return tokenize(self, text, **more)

    monkeypatch.setattr(fake_run.ByteTokenizer, "__call__", measured)
    run = train_on(tmp_path, quiz(tmp_path, flood_characters=size), ["1", "-1", "floods"])
    assert (rewards_by_answer(run)["floods"], run.steps[0]["limits"]) == (-1, {"context": 1})
    assert sum(lengths) < 40_000
