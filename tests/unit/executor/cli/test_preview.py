"""`preview` and its part of `check`; and the task of `make train` with its baseline."""

import json
from collections import Counter

import pytest

from executor.cli.main import main
from executor.cli.previewing import brief_preview
from executor.tasks.builtin.toy_tasks import Lookup
from executor.tasks.prompts.chat import ChatTokens
from libra.config.tasks.questions import LookupConfig
from tests.support.fake_run import EXPERIMENT, plan_of, run_fake, tokens_of, write_model
from tests.unit.executor.tasks.test_own_data import reward


@pytest.fixture
def own_reward(tmp_path, monkeypatch):
    """Return the setting for two rows that are scored by an expression."""
    monkeypatch.setattr(ChatTokens, "load", tokens_of)
    monkeypatch.setattr("executor.cli.previewing.load_tokens", lambda plan: tokens_of(tmp_path))
    (tmp_path / "rows.csv").write_text("prompt,answer\n6 x 7?,42\n2 + 2?,4\nTotal,46\n")

    def setting(expression):
        (tmp_path / "reward.py").write_text(f"def f(response, answer): return {expression}")
        files = {"data_path": f"{tmp_path}/rows.csv", "reward_function": f"{tmp_path}/reward.py:f"}
        return f"workload.environment={json.dumps({'kind': 'dataset', **files})}"

    return setting


def test_preview_shows_prompts_stops_and_rewards(tmp_path, own_reward, capsys):
    write_model(tmp_path / "model")
    (tmp_path / "job.yaml").write_text(EXPERIMENT)
    setting = own_reward("2 * (response == f'<answer>{answer}</answer>') - 1")
    assert main(["preview", str(tmp_path / "job.yaml"), "--set", setting, "--rows", "1"]) == 0
    out, err = capsys.readouterr()
    assert "3 rows, 2 tasks; left out: 1 total rows" in out
    assert "(258), or 8 tokens" in out
    assert out.endswith(
        "rows.csv:2, 24 tokens\nuser: 6 x 7?\nassistant: \n"
        "--- the reference as '<answer>42</answer>' earns 1; an empty response earns -1\n"
    )
    assert "warning" not in err


@pytest.mark.parametrize(
    ("expression", "word", "found"),
    [
        ("response == answer", "ok", "in 2 tasks"),
        ("0.0", "warning", "no more than an empty response in 2 of 2 tasks"),
        ("-len(response)", "warning", "'42' earns -2; an empty response earns 0"),
        ("response == '42'", "warning", "in 1 of 2 tasks"),
        ("1 / (not response)", "warning", "earns no reward; an empty response earns 1 (reward_function"),
    ],
)
def test_check_warns_if_right_answers_earn_no_more_than_empty_ones(
    tmp_path, own_reward, expression, word, found
):
    lines, (verdict,) = brief_preview(plan_of(tmp_path, own_reward(expression)))
    assert lines[0].endswith(r"24 tokens: 'user: 6 x 7?\nassistant: '")
    assert verdict.word == word
    assert found in verdict.found


def test_lookup_pays_the_asked_color_alone():
    lookup = Lookup(LookupConfig(num_tasks=3))
    asked, other, _ = (task.answer for task in lookup.tasks)
    answers = (f"It is {asked.upper()}.", other, f"{asked} or {other}", "")
    assert [reward(lookup, text) for text in answers] == [1, 0, 0, 0]


def test_lookup_holds_its_facts_out_and_needs_the_question():
    train, test = Lookup(LookupConfig()), Lookup(LookupConfig(split="test", task_seed=1))
    facts = [{frozenset(task.text.split(". ")[:-1]) for task in each.tasks} for each in (train, test)]
    assert not facts[0] & facts[1]
    positions = Counter(
        [fact.split()[-1] for fact in task.text.split(". ")].index(task.answer) for task in test.tasks
    )
    assert positions == {0: 43, 1: 43, 2: 43}
    assert (test.baseline_reward(test.tasks), test.baseline_reward(test.tasks[:4])) == (1 / 3, 0.5)


def test_a_run_ends_with_the_baseline(tmp_path):
    compare = "workload.environment={kind: compare, num_test_tasks: 6}"
    run = run_fake(tmp_path, compare, "executor.evaluation.enabled=true", "total_steps=1")
    assert (
        "baseline: the best policy that ignores the question earns 0.500; the model is -0.500 from that"
        in run.said
    )
