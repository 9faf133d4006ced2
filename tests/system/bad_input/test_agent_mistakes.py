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
        (
            "check coding_agent --set max_concurrent=3",
            "did you mean workload.environment.sandbox.max_concurrent?",
        ),
        (
            "check coding_agent --set heterogeneous_rollout.instances.0.tp=2",
            "set whole, as in heterogeneous_",
        ),
        (
            "check coding_agent --set heterogeneous_rollout.instances[0].tp=2",
            "set whole, as in heterogeneous_",
        ),
        (
            "check coding_agent --set workload.simulated.prest=math",
            "simulated.prest: unknown key; did you mean preset?",
        ),
        (
            "check coding_agent --set workload.environment.max_concurrent=3",
            "environment.sandbox.max_concurrent?",
        ),
        ("check coding_agent --set workload.columns={}", "did you mean workload.simulated.columns?"),
        ("check coding_agent --set total_steps=1,batch_size=32", "each setting needs its own --set"),
        ("check coding_agent --set workload.slots.calls=3", "workload.environment.sandbox.max_concurrent"),
        (
            "sweep reasoning --policy kv_aware",
            "--policy: kv_aware is an admission policy, not a router; give it as --admission (",
        ),
    ],
)
def test_a_wrong_setting_names_the_right_one(refused, words, expected):
    assert expected in refused(*words.split())


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("run coding_agent --set total_steps=1 batch_size=32", "write --set batch_size=32"),
        ("run coding_agent --batch_size 32", "use --set KEY=VALUE"),
        ("run coding_agent --policy round_robin", "It belongs to `libra sweep`"),
    ],
)
def test_a_misplaced_argument_names_the_right_place(capsys, words, expected):
    with pytest.raises(SystemExit, match="2"):
        main(words.split())
    [line] = capsys.readouterr().err.splitlines()
    assert expected in line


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
def test_prompts_that_count_only_new_tokens_are_refused(tmp_path, monkeypatch, capsys, words, whole_context):
    monkeypatch.chdir(tmp_path)
    write_job(tmp_path, whole_context=whole_context)
    assert main(words.split()) == (0 if whole_context else 2)
    assert "".join(capsys.readouterr()).count("column prompt_tokens: the prompt shrinks") == (
        not whole_context
    )


@pytest.mark.parametrize(("scale", "is_suspect"), [(100, False), (100_000, True)])
def test_tool_times_in_milliseconds_are_refused(tmp_path, monkeypatch, capsys, scale, is_suspect):
    monkeypatch.chdir(tmp_path)
    write_job(tmp_path, whole_context=True)
    pd.read_csv("turns.csv").eval(f"tool_latency_s = tool_latency_s * {scale}").to_csv(
        "turns.csv", index=False
    )
    assert main(["check", "job.yaml"]) == 2 * is_suspect
    assert ("for milliseconds, rename it" in "".join(capsys.readouterr())) == is_suspect


@pytest.mark.parametrize(("max_turns", "is_suspect"), [(1, True), (8, False)])
def test_limits_that_cut_most_of_a_table_get_a_warning(tmp_path, monkeypatch, capsys, max_turns, is_suspect):
    monkeypatch.chdir(tmp_path)
    write_job(tmp_path, whole_context=True)
    task = f"environment: {{kind: r2e_gym, max_turns: {max_turns}}}"
    workload = f"workload={{kind: environment, {task}, simulated: {{kind: turns, path: turns.csv}}}}"
    assert main(["check", "job.yaml", "--set", workload, "--set", "executor.model_path=Qwen/Qwen3-0.6B"]) == 0
    assert ("warning: the real job's limits" in "".join(capsys.readouterr())) == is_suspect


@pytest.mark.parametrize(
    ("file", "old", "new", "expected"),
    [
        ("job.yaml", "\nbatch_size", "\n batch_size", "check that line's indentation"),
        ("job.yaml", "\nworkload", "\n workload", "check that line's indentation"),
        ("job.yaml", "\nmodel_arch", "\n model_arch", "check that line's indentation"),
        (
            "job.yaml",
            "turns.csv",
            "gone.csv",
            "workload.path, which a job file gives relative to its own folder",
        ),
        ("job.yaml", "num_nodes: 1", "num_nodes:1", "a space after the colon, as in `num_nodes: 1`"),
        ("job.yaml", "batch_size: 4", "batch_size = 4", "write line 7 as `key: value`"),
        ("job.yaml", "\nbatch_size", "\n\tbatch_size", "spaces instead of tabs"),
        ("job.yaml", "node: 2}", "node: 2", "close the bracket that opens on line 3"),
        ("job.yaml", "batch_size: 4", "batch_size: 4k", "write it in digits"),
        ("turns.csv", "prompt_tokens", "input_len", "to {prompt_tokens: YOUR_COLUMN}"),
    ],
)
def test_a_slip_in_a_file_names_its_fix(refused, tmp_path, file, old, new, expected):
    write_job(tmp_path, whole_context=True)
    (tmp_path / file).write_text((tmp_path / file).read_text().replace(old, new))
    error = refused("check", str(tmp_path / "job.yaml"))
    assert expected in error
    assert "rename 'prompt_id'" not in error


def test_the_fix_for_an_unread_column_works_where_it_is_given(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_job(tmp_path, whole_context=True)
    pd.read_csv("turns.csv").rename(columns={"tool_latency_s": "tool_time"}).to_csv("turns.csv", index=False)
    workload = "workload={kind: environment, environment: {kind: r2e_gym}, simulated: {kind: turns, path: turns.csv}}"
    for words, fix, fixed in [
        (
            ["turns.csv"],
            "--column of `check`) to {tool_latency_s: tool_time}",
            ["--column", "tool_latency_s=tool_time"],
        ),
        (
            ["job.yaml", "--set", workload],
            "workload.simulated.columns (or --column of `check`) to {tool_latency_s: tool_time}",
            ["--set", "workload.simulated.columns={tool_latency_s: tool_time}"],
        ),
    ]:
        assert main(["check", *words]) == 2
        assert fix in " ".join("".join(capsys.readouterr()).split())
        assert main(["check", *words, *fixed]) == 0


@pytest.mark.parametrize("command", ["run", "sweep", "plan", "search"])
def test_show_config_keeps_the_notes(tmp_path, monkeypatch, capsys, command):
    monkeypatch.chdir(tmp_path)
    write_job(tmp_path, whole_context=True)
    assert main([command, "job.yaml", "--show-config"]) == 0
    assert "note: chose " in capsys.readouterr().err


def test_a_setting_that_the_base_files_router_lacks_names_both_files(refused, tmp_path):
    write_job(tmp_path, whole_context=True)
    with (tmp_path / "job.yaml").open("a") as file:
        file.write("heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}\n")
    (tmp_path / "mine.yaml").write_text(
        "base_config: job.yaml\nheterogeneous_rollout.scheduling: {load_balance_strategy: least_connections}\n"
    )
    error = refused("check", str(tmp_path / "mine.yaml"))
    assert "mine.yaml:2: " in error
    assert "which job.yaml selects; delete this line" in error


def test_an_invalid_policy_class_is_blamed_on_its_flag(refused, tmp_path, monkeypatch):
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    (tmp_path / "mine.py").write_text("class Mine:\n    def route(self): ...\n")
    error = refused("sweep", "reasoning", "--policy", f"{tmp_path}/mine.py:Mine")
    assert "--policy: " in error
    assert "policies=" not in error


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
