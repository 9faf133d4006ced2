"""Common mistakes in agent jobs and their tables each get one line that names the fix."""

import sys

import numpy as np
import pandas as pd
import pytest

from sim.cli.main import main

JOB = """
hardware_config: H100
cluster: {num_nodes: 1, gpus_per_node: 2}
model_arch_config: Qwen3-0.6B
workload: {kind: turns, path: turns.csv}
total_steps: 1
batch_size: 4
n_samples: 2
"""


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("check coding_agent --set start_ahead=true", "; set start_ahead.enabled to true"),
        ("check coding_agent --set executor.model_path=Qwen3-8b", "Did you mean 'Qwen/Qwen3-8B'?"),
        ("check coding_agent --set workload.slots.calls=3", "workload.environment.sandbox.max_concurrent"),
        (
            "sweep reasoning --policy kv_aware",
            "--policy: kv_aware is an admission policy, not a router; give it as --admission (",
        ),
    ],
)
def test_a_wrong_setting_names_the_right_one(refused, words, expected):
    assert expected in refused(*words.split())


def write_job(folder, *, whole_context):
    """Write a job whose table counts each turn's whole context, or by mistake only its new tokens."""
    new_tokens = np.random.default_rng(0).integers(20, 400, (8, 10))
    prompts = np.cumsum(new_tokens + 30, axis=1) - 30 if whole_context else new_tokens
    rows = [(i, i // 2, turn, tokens, 30, 0.1) for (i, turn), tokens in np.ndenumerate(prompts)]
    columns = ["trajectory_id", "prompt_id", "turn", "prompt_tokens", "output_tokens", "tool_latency_s"]
    pd.DataFrame(rows, columns=columns).to_csv(folder / "turns.csv", index=False)
    (folder / "job.yaml").write_text(JOB)


@pytest.mark.parametrize("words", ["check turns.csv", "check job.yaml", "run job.yaml --no-hint"])
@pytest.mark.parametrize("whole_context", [True, False])
def test_prompts_that_count_only_new_tokens_get_a_warning(
    tmp_path, monkeypatch, capsys, words, whole_context
):
    monkeypatch.chdir(tmp_path)
    write_job(tmp_path, whole_context=whole_context)
    assert main(words.split()) == 0
    assert "".join(capsys.readouterr()).count("warning: prompt_tokens shrinks in") == (not whole_context)


@pytest.mark.parametrize("words", ["check", "run --no-hint", "sweep --seeds 1 --jobs 1", "plan --simulate 0"])
def test_the_result_comes_first_and_notes_that_need_no_action_wait_for_details(
    tmp_path, monkeypatch, capsys, words
):
    monkeypatch.chdir(tmp_path)
    write_job(tmp_path, whole_context=True)
    monkeypatch.setattr("sys.stderr", sys.stdout)
    assert main([*words.split(), "job.yaml"]) == 0
    plain = capsys.readouterr().out
    assert not plain.startswith("note: ")
    assert "; set any that differ in your job" in plain
    assert "note: workload: groups: " not in plain
    assert "--details shows" in plain
    assert (
        main([*words.split(), "job.yaml", "--details", *["--fresh"] * words.startswith(("run", "sweep"))])
        == 0
    )
    assert "note: workload: groups: " in capsys.readouterr().out
