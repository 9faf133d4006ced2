"""What is refused, counted or said of saved rollouts that are incomplete or can be read in two ways."""

import os
import pickle
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sim
from libra.core.errors import UserError
from libra.workloads.check import check_trace, drain
from libra.workloads.formats.tokens import estimated_tokens
from libra.workloads.opening import open_workload, workload_findings
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload
from tests.support import saved_rollouts as forms
from tests.support.saved_rollouts import Sample, write_lines

JOB = {
    "hardware_config": "H100",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "model_arch_config": "Qwen3-8B",
}
PLACED = JOB | {
    "colocate": True,
    "train_gpus": 8,
    "heterogeneous_rollout": {"instances": [{"tp": 2, "count": 4}]},
}


def samples(num_steps=2, num_groups=2, spans=(100,), **more):
    return [
        Sample(step, step * num_groups + prompt, prompt, index, 20, list(spans), 1.0, **more)
        for step in range(1, num_steps + 1)
        for prompt in range(num_groups)
        for index in range(4)
    ]


def read(path, **settings):
    workload = TurnTableWorkload(path=str(path), repeat=1, tool_latency_s=0, **settings)
    source = TurnTableSource(workload, seed=0, n_samples=1, base_dir=Path())
    return source.turn_data(), source.findings


def saved(tmp_path, rows):
    if isinstance(rows, pd.DataFrame):
        rows.to_csv(tmp_path / "rollouts.csv", index=False)
        return tmp_path / "rollouts.csv"
    write_lines(tmp_path / "rollouts.jsonl", rows)
    return tmp_path / "rollouts.jsonl"


def answer(output, prompt="user\nPlay.\nassistant\n"):
    return {"input": prompt, "output": output, "score": 1.0, "step": 1}


def lengths(num_rows=64):
    rows = np.arange(num_rows)
    return pd.DataFrame(
        {"prompt_id": rows // 4, "prompt_tokens": 50, "output_tokens": 100 + rows, "reward": rows % 2}
    )


@pytest.mark.parametrize(
    ("prompt", "opening", "closing"),
    [
        ("user\nPlay.\nassistant\n", "\nuser\n", "\nassistant\n"),
        ("user\nPlay.\nassistant\n<think>\n", "user\n", "\nassistant\n"),
        ("user\n\nPlay.assistant\n\n", "user\n\n", "assistant\n\n"),
        ("user\nPlay.\nmodel\n", "\nuser\n", "\nmodel\n"),
        (
            "Play.",
            "<|start_header_id|>ipython<|end_header_id|>",
            "<|start_header_id|>assistant<|end_header_id|>",
        ),
        ("Play.", "<\uff5cUser\uff5c>", "<\uff5cAssistant\uff5c>"),
        ("Play.", "<|observation|>", "<|assistant|>"),
    ],
)
def test_what_an_environment_says_between_role_markers_is_input(tmp_path, prompt, opening, closing):
    output = f"{opening}{'obs ' * 800}{closing}".join(["abc " * 100] * 3)
    turns, _ = read(saved(tmp_path, [answer(output, prompt)]))
    assert turns.output_tokens.tolist() == [100] * 3
    assert turns.prompt_tokens[-1] == pytest.approx(1820, abs=40)


def test_words_that_name_a_role_are_the_models_own(tmp_path):
    output = "First I ask the user\nand then the tool\nfor a model\nof it." + "abc " * 100
    assert read(saved(tmp_path, [answer(output)]))[0].output_tokens.tolist() == [
        round(estimated_tokens(output))
    ]


def test_text_whose_speaker_is_unclear_is_refused_with_both_readings_unless_it_is_rare(tmp_path):
    unclear = answer("abc " * 100 + "\nUser: " + "obs " * 200 + "\nAssistant: " + "abc " * 100, "User: Play.")
    path = saved(tmp_path, [unclear])
    with pytest.raises(
        UserError, match=r"line 1: 'User: obs.*\{generated: output\} or to \{dialogue: output\}"
    ):
        read(path)
    whole = round(estimated_tokens(unclear["output"]))
    assert read(path, columns={"generated": "output"})[0].output_tokens.tolist() == [whole]
    assert read(path, columns={"dialogue": "output"})[0].output_tokens.tolist() == [100, 100]
    said = read(saved(tmp_path, [unclear, *[answer("abc")] * 39]))[1]
    assert said[1].startswith("1 of 40 rollouts may hold an environment's text")


@pytest.mark.parametrize(("spans", "resumed"), [([6000], 5500), ([6000], 6000), ([3000, 500, 3000], 4000)])
def test_a_resumed_sample_of_slime_generated_its_masked_start(tmp_path, spans, resumed):
    turns, _ = read(saved(tmp_path, [forms.slime_row(samples(spans=spans, resumed=resumed)[0])]))
    assert turns.prompt_tokens[0] == 20
    assert turns.output_tokens.tolist() == pytest.approx(spans[::2], abs=10 * (len(spans) > 1))
    assert turns.prompt_tokens[-1] + turns.output_tokens[-1] == 20 + sum(spans)


def test_a_mask_of_texts_is_read_as_one_of_numbers(tmp_path):
    row = forms.slime_row(samples(spans=[30, 5, 20])[0])
    row["loss_mask"] = list(map(str, row["loss_mask"]))
    assert read(saved(tmp_path, [row]))[0].output_tokens.tolist() == [30, 20]


def test_no_code_of_a_pt_file_runs_and_numpys_rewards_are_read(tmp_path):
    class Trap:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    row = forms.slime_row(samples()[0]) | {
        "reward": np.float32(0.5),
        "metadata": Trap(),
        "experts": np.ones(3),
    }
    with zipfile.ZipFile(tmp_path / "0.pt", "w") as archive:
        archive.writestr("0/data.pkl", pickle.dumps({"rollout_id": 0, "samples": [row]}, protocol=2))
    assert read(tmp_path / "0.pt")[0].reward.tolist() == [0.5]
    assert not (tmp_path / "made").exists()


def test_verls_padding_is_left_out_and_the_parts_of_a_sample_are_joined(tmp_path):
    keys = ["a_0_0", "a_0_1", "a_1_0", "b_0_0", f"pad{'0' * 32}_0_0"]
    turns, _ = read(saved(tmp_path, [answer("abc ") | {"uid": key} for key in keys]))
    assert (turns.group_id.tolist(), np.diff(turns.first_turn).tolist()) == ([0, 0, 1], [2, 1, 1])


def test_the_reward_columns_of_trl_are_summed_and_named(tmp_path):
    row = {"step": 1, "prompt": "Add.", "completion": "2", "right": 1.0, "tidy": 0.5, "advantage": 0.0}
    turns, said = read(saved(tmp_path, [row, row | {"tidy": float("nan")}]))
    assert turns.reward.tolist() == [1.5, 1.0]
    assert any("the sum of right, tidy" in each for each in said)


@pytest.mark.parametrize(
    ("dropped", "fix"),
    [
        ([], r"for turns set .*\{trajectory_id: episode_id, turn: turn_idx\}"),
        (["turn_idx"], "add a column turn"),
    ],
)
def test_a_table_that_looks_like_turns_is_refused_with_both_readings(tmp_path, dropped, fix):
    rows = [(each // 8, each, turn, 300 + 700 * turn, 60) for each in range(16) for turn in range(3)]
    table = pd.DataFrame(
        rows, columns=["prompt_id", "episode_id", "turn_idx", "prompt_tokens", "output_tokens"]
    )
    with pytest.raises(
        UserError, match=f"a whole rollout, or a turn of the one that episode_id names.*{fix}"
    ):
        read(saved(tmp_path, table.drop(columns=dropped)))
    turns, _ = read(saved(tmp_path, table), columns={"trajectory_id": "episode_id", "turn": "turn_idx"})
    assert np.diff(turns.first_turn).tolist() == [3] * 16


def test_the_index_of_a_sample_and_a_count_of_turns_are_no_turns(tmp_path):
    table = lengths().assign(
        sample_idx=np.arange(64) % 4, num_turns=1 + np.arange(64) % 3, episode_id=range(64)
    )
    assert check_trace(saved(tmp_path, table)).num_trajectories == 64


@pytest.mark.parametrize("column", ["output_tokens", "reward"])
def test_a_few_spoilt_cells_are_named_and_counted_and_many_refuse_the_file(tmp_path, column):
    table = lengths().astype(object)
    table.loc[[5, 9], column] = "#VALUE!"
    turns, said = read(saved(tmp_path, table))
    assert any(each.startswith("2 of 64 ") and f"line 7, column {column}: '#VALUE!'" in each for each in said)
    assert len(turns.reward) == (62 if column == "output_tokens" else 64)
    assert any(each.startswith("2 of 64 trajectories have no reward") for each in said) == (
        column == "reward"
    )
    table.loc[10:12, column] = "#VALUE!"
    with pytest.raises(UserError, match=f"line 7, column {column}"):
        read(saved(tmp_path, table))


def test_rewards_that_say_they_are_missing_never_refuse_a_file(tmp_path):
    table = lengths(4).assign(reward=["NaN", "None", "n/a", "1"])
    assert any(
        each.startswith("3 of 4 trajectories have no reward") for each in read(saved(tmp_path, table))[1]
    )


def test_the_last_line_of_a_killed_job_is_named_and_left_out(tmp_path):
    path = saved(tmp_path, [answer("abc")] * 40)
    path.write_text(path.read_text()[:-20])
    turns, said = read(path)
    assert len(turns.reward) == 39
    assert "1 of 40 records cannot be read" in said[1]
    assert "line 40" in said[1]


def test_a_folder_of_tables_names_the_file_of_a_fault_and_takes_no_steps_from_shards(tmp_path):
    for number in range(2):
        lengths(8).to_csv(tmp_path / f"part-{number}.csv", index=False)
    assert check_trace(tmp_path).overview[0].startswith("groups: 2 of 8 rollouts")
    lengths(8).assign(output_tokens=1.5).to_csv(tmp_path / "part-2.csv", index=False)
    with pytest.raises(UserError, match=r"line 2 of part-2\.csv, column output_tokens"):
        check_trace(tmp_path)
    lengths(8).drop(columns="reward").to_csv(tmp_path / "part-2.csv", index=False)
    with pytest.raises(UserError, match=r"part-2\.csv: has the columns .* but part-0\.csv has"):
        check_trace(tmp_path)


def test_only_a_folder_takes_steps_from_the_names_of_files_and_says_so(tmp_path):
    for step in (9, 10):
        lengths(8).to_csv(tmp_path / f"step_{step}.csv", index=False)
    forms.wandb(tmp_path / "wandb", samples())
    turns, said = read(tmp_path)
    assert (len(set(turns.group_id)), "steps are taken from the names of the files" in said) == (4, True)
    write_lines(tmp_path / "rollouts_2026.jsonl", [{"prompt": "Add.", "completion": "2"}])
    assert not any("steps" in each for each in read(tmp_path / "rollouts_2026.jsonl")[1])


@pytest.mark.parametrize(("save", "inner"), [(forms.verl, "rollout_data"), (forms.nemo_rl, "")])
def test_a_dump_is_found_from_its_own_folder_and_from_above(tmp_path, save, inner):
    save(tmp_path / inner, samples())
    (own,) = tmp_path.iterdir()
    assert [check_trace(each).num_trajectories for each in (tmp_path, own)] == [16, 16]


def test_a_folder_with_several_runs_is_refused(tmp_path):
    for name in ("first", "second"):
        forms.nemo_rl(tmp_path / name, samples())
    with pytest.raises(
        UserError, match=r"2 runs or tables \(first/exp_001/, second/exp_001/\); name a folder"
    ):
        check_trace(tmp_path)


def test_a_short_run_draws_whole_steps_from_each_stretch_of_the_job(tmp_path):
    rows = np.arange(12 * 16)
    path = saved(tmp_path, lengths(len(rows)).assign(step=rows // 16, prompt_id=rows // 4 % 8))
    opened = {}
    for order, seed in (("file", 0), ("sample", 0), ("sample", 1)):
        workload = TurnTableWorkload(path=str(path), order=order)
        source = open_workload(workload, seed=seed, n_samples=4, base_dir=Path(), trained_groups=12)
        steps = (drain(source)[0].output_tokens[:48].reshape(3, 16) - 100) // 16
        assert (steps == steps[:, :1]).all()
        assert any("25% of the recorded rollouts" in each for each in workload_findings(source))
        opened[order, seed] = steps[:, 0].tolist()
    assert opened.pop(("file", 0)) == [0, 1, 2]
    assert [[step // 4 for step in each] for each in opened.values()] == [[0, 1, 2]] * 2
    assert opened["sample", 0] != opened["sample", 1]


def test_without_prompt_ids_groups_are_of_distinct_rows():
    table = lengths().assign(step=np.arange(64) // 32)
    job = PLACED | {"n_samples": 4}
    with_ids, without = (
        sim.run(job | {"workload": each}).record for each in (table, table.drop(columns="prompt_id"))
    )
    assert sorted(without.trajectories["output_tokens"]) == table["output_tokens"].tolist()
    assert without.end_s == with_ids.end_s
    (assumed,) = set(without.manifest["warnings"]) - set(with_ids.manifest["warnings"])
    assert "every 4 consecutive rollouts form a group" in assumed


@pytest.mark.parametrize("save", [forms.verl, forms.trl, forms.messages])
def test_a_run_takes_its_batch_from_the_steps_and_a_prompt_returns_as_itself(tmp_path, save):
    save(tmp_path, samples(num_steps=3, num_groups=8))
    run = sim.run(PLACED | {"workload": str(tmp_path)}).record
    assert (run.config["batch_size"], run.config["n_samples"], len(run.train_steps)) == (32, 4, 3)
    assert (run.trajectories["group_id"].nunique(), run.trajectories["prompt_id"].nunique()) == (24, 8)
