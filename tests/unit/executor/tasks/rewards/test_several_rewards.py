"""Weighted rewards, TRL's signature, and the files that `executor.train` writes."""

import asyncio
import functools
import json
import re
import threading

import numpy as np
import pytest

import executor
from executor.tasks.environments.registry import find_environment
from executor.tasks.rewards.reward_function import RewardFailed
from libra.config.document import load_document
from libra.core.errors import UserError
from tests.unit.executor.tasks.rewards.wrong_rewards import WRONG_REWARDS

CHAT = [{"role": "user", "content": "2 + 2?"}]


@pytest.fixture
def written(tmp_path, monkeypatch):
    """Return the job's document, without running it."""
    monkeypatch.setattr("executor.api.train._run", lambda *_: None)
    monkeypatch.chdir(tmp_path)
    return lambda *given, **more: load_document(
        executor.train("Qwen/Qwen3-4B", *given, out="mine", **more).job
    )


def rewards_of(document, text):
    environment = find_environment(document.tree["workload"]["environment"], document).make()

    async def score():
        try:
            ends = [environment.reset(task, None).step(text, [7, 8, 9]) for task in environment.tasks]
            return [await end.final_reward() for end in ends]
        finally:
            await environment.close()

    return asyncio.run(score())


def test_local_functions_of_both_signatures_are_summed_by_weight_and_each_part_is_kept(written):
    import pandas as pd  # Each reward's worker would import it.

    bonus = 0.25

    def exact(response, answer):
        return {"score": float(response == answer), "length": len(response), "comment": "text"}

    def as_in_trl(prompts, completions, completion_ids, level, **kwargs):
        if level == [None]:
            return [None]
        assert (prompts, completions, kwargs["answer"]) == (
            [CHAT],
            [[{"role": "assistant", "content": "4"}]],
            ["4"],
        )
        return np.array([level[0] * len(completion_ids[0]) + bonus])

    rows = pd.DataFrame([{"prompt": CHAT, "answer": "4", "level": 2}, {"prompt": "1 + 2?", "answer": "3"}])
    first, second = rewards_of(written(rows, {exact: 2, as_in_trl: -0.5}), "4")
    assert (first, first.parts) == (2 - 0.5 * 6.25, {"exact": 1, "exact/length": 1, "as_in_trl": 6.25})
    assert (second, second.parts) == (0, {"exact": 0, "exact/length": 1})


@pytest.mark.parametrize(("reward", "said"), WRONG_REWARDS)
def test_a_wrong_reward_is_named(written, reward, said):
    with pytest.raises(RewardFailed, match=f"job_rewards.py:reward_0.*{said}"):
        rewards_of(written(["A question?"], reward), "4")


def test_paths_and_text_mean_what_they_did_for_the_caller(written, tmp_path):
    (tmp_path / "mine.py").write_text("")
    settings = {"executor.trainer.grpo.loss": "mine.py:f", "description": "no", "total_steps": np.int64(3)}
    (tmp_path / "data.csv").write_text("prompt\nx\n")
    tree = written("data.csv", "mine.py:g", eval_data=iter(["x"]), set=settings).tree
    assert tree["workload"]["environment"]["data_path"] == str(tmp_path / "data.csv")
    assert tree["workload"]["environment"]["reward_function"] == f"{tmp_path}/mine.py:g"
    assert tree["executor"]["trainer"]["grpo"]["loss"] == f"{tmp_path}/mine.py:f"
    assert (tree["description"], tree["total_steps"]) == ("no", 3)
    assert (
        tmp_path / "mine.job" / tree["executor"]["evaluation"]["data_path"]
    ).read_text() == '{"prompt": "x"}\n'


def test_bad_arguments_are_refused_before_anything_is_written(written, tmp_path):
    lock = threading.Lock()
    for given, said in (
        (({"train": []}, len), "data: is a dict; give a path, rows, or one split"),
        (([{"prompt": b"x"}], len), r"data\[0\]: a bytes cannot be stored"),
        ((["x"], 3), "reward: 3 is not a function"),
        ((["x"], lambda response: lock.locked()), "reward: reward_0 cannot be sent to another process"),
    ):
        with pytest.raises(UserError, match=said):
            written(*given)
    assert not list(tmp_path.iterdir())
    (tmp_path / "mine.job").mkdir()
    (tmp_path / "mine.job/data.jsonl").write_text("mine")
    with pytest.raises(UserError, match=r"holds files that Libra did not write"):
        written(["x"], len)


class Log:
    def __init__(self, file):
        self.peers = [self]
        self.files = {"rewards": file}

    def score(self, response):
        return self.files["rewards"].write(response)


def test_a_refusal_names_the_variable_that_cannot_be_sent(written, tmp_path):
    with (tmp_path / "log.csv").open("w") as file:
        log = Log(file)

        def helper(response):
            return file.write(response)

        for reward, variable in (
            (lambda response: log.score(response), "log.files['rewards']"),
            (lambda response: helper(response), "file"),
            (log.score, "self.files['rewards']"),
            (functools.partial(lambda response, sink: 0, sink=log), "sink.files['rewards']"),
        ):
            with pytest.raises(UserError, match=re.escape(f"another process ({variable}: ")):
                written(["x"], reward)
            with pytest.raises(UserError, match=re.escape(f"another process ({variable}: ")):
                written(train_dataset=["x"], reward_funcs=[reward])


def test_a_refusal_of_the_command_is_raised_whole(tmp_path):
    with pytest.raises(UserError, match=r"did you mean total_steps\? \| also .*seed: must be a whole number"):
        executor.train(
            "Qwen/Qwen3-0.6B", ["x"], len, out=tmp_path / "run", set={"total_step": 1, "seed": "x"}
        )


def test_the_report_shows_samples_as_text(tmp_path):
    turn = {"input": "<script>alert(1)</script>", "output": "<img src=x>"}
    row = {"task": 0, "reward": 1.0, "reward_parts": {"<b>": 0.5}, "answer": "<i>", "turns": [turn]}
    (tmp_path / "samples").mkdir()
    for step in (1, 2, 3):
        (tmp_path / f"samples/train-00000{step}.jsonl").write_text(json.dumps(row) + '\n{"task": 1, "rew')
    from sim.results.report.build import sample_rollouts  # Each reward's worker would import it.

    html = sample_rollouts(tmp_path)
    assert "&lt;script&gt;alert(1)&lt;/script&gt;<b>&lt;img src=x&gt;</b>" in html
    assert "reward 1, &lt;b&gt; 0.5; reference: &lt;i&gt;" in html
    assert [f"at step {step}" in html for step in (1, 2, 3)] == [True, False, True]
    assert html.count("This sample is damaged") == 2


def test_a_refused_call_keeps_the_files_of_the_earlier_job(written, tmp_path, monkeypatch):
    def refuse(*_):
        raise UserError("seed: must be a whole number")

    written(["first"], len)
    before = {path: path.read_bytes() for path in (tmp_path / "mine.job").iterdir()}
    monkeypatch.setattr("executor.api.train._run", refuse)
    with pytest.raises(UserError, match="seed"):
        written(["second"], len, set={"seed": "x"})
    assert {path: path.read_bytes() for path in before} == before
