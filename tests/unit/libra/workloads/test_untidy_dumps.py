"""What real trainers leave in a dump beside their job, and the guesses that a result must name."""

import json
import random

import pandas as pd
import pytest

import sim
from libra.core.errors import UserError
from libra.core.findings import with_code
from libra.workloads.formats.tokens import ESTIMATED, estimated_tokens
from tests.support.saved_rollouts import write_lines

JOB = {
    "hardware_config": "H100",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "model_arch_config": "Qwen3-1.7B",
    "colocate": True,
    "train_gpus": 4,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 4}]},
}
COLUMNS = ["step", "prompt", "completion", "accuracy", "advantage"]


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))


def rows_of(step, batch):
    return [[step, f"task {batch} {i // 4}", "word " * (50 + 9 * i + batch), i % 2, 0.5] for i in range(16)]


def save_tables(folder, steps):
    for number, step in enumerate(steps):
        table = {"columns": COLUMNS, "data": rows_of(step, step)}
        write_lines(
            folder / f"files/media/table/completions_{8 * number + 7}_{step:020x}.table.json", [table]
        )


def run_of(path, **settings):
    return sim.run({**JOB, "workload": {"kind": "turns", "path": str(path), **settings}})


def repairs_of(run):
    return [each for each in run.warnings if not with_code([each], ESTIMATED)]


def test_the_last_table_that_trl_logs_twice_counts_once(tmp_path):
    save_tables(tmp_path / "run", [1, 2, 3, 4, 5, 6, 6])
    run = run_of("run")
    assert run.train_steps["num_trajectories"].tolist() == [16] * 6
    (repair,) = repairs_of(run)
    assert "16 rollouts of the steps 6 are left out" in repair


def test_a_dump_can_be_read_as_it_is_written(tmp_path):
    save_tables(tmp_path / "run", [1, 2, 3, 4, 5, 6, 6])
    run = run_of("run", tidy=False)
    assert max(run.train_steps["num_trajectories"]) > 16
    assert any("characters / 4" in each for each in run.warnings)


def test_a_batch_that_serves_two_steps_is_generated_once(tmp_path):
    (tmp_path / "run").mkdir()
    for step, batch in enumerate([1, 1, 2, 2, 3, 3], 1):
        pd.DataFrame(rows_of(step, batch), columns=COLUMNS).to_parquet(f"run/completions_{step:05d}.parquet")
    with pytest.raises(UserError, match=r"cost\.train\.time_factor: is required, .* trained 2 times"):
        run_of("run")
    run = sim.run(JOB | {"workload": {"kind": "turns", "path": "run"}, "cost.train.time_factor": 2})
    assert len(run.trajectories) == 48


def test_an_odd_step_neither_sets_the_batch_nor_goes_unnamed(tmp_path):
    rows = [row for step in range(1, 6) for row in rows_of(step, step)] + rows_of(5, 9)
    write_lines(tmp_path / "log.jsonl", [dict(zip(COLUMNS, row, strict=True)) for row in rows])
    run = run_of("log.jsonl")
    assert set(run.train_steps["num_trajectories"]) == {16}
    assert "1 of the 5 recorded steps have 32 rollouts, and the usual one 16" in str(run.manifest["notes"])


def test_a_line_that_holds_a_step_is_that_many_rollouts(tmp_path):
    """ms-swift appends such a line at each logging step."""
    steps = [
        dict(zip(COLUMNS, map(list, zip(*rows_of(n, n), strict=True)), strict=True)) for n in range(1, 5)
    ]
    write_lines(tmp_path / "completions.jsonl", steps)
    run = run_of("completions.jsonl")
    assert run.train_steps["num_trajectories"].tolist() == [16] * 4
    assert run.trajectories["output_tokens"].max() == round(estimated_tokens(rows_of(4, 4)[-1][2]))


def test_the_calls_of_an_agent_in_areal_s_default_export_are_one_episode(tmp_path):
    rng, episodes = random.Random(0), []
    for task in range(8):
        rows, version = [], task // 2
        for episode in range(4):
            prompt = f"task {task} " + "abc " * 98
            sizes = [rng.randint(50, 300) for _ in range(rng.randint(2, 6))]
            for size in sizes:
                said, context = f"e{episode}: " + "xyz " * (size - 1), len(prompt) // 4
                row = {
                    "task_id": task,
                    "sample_idx": len(rows),
                    "seqlen": context + size,
                    "prompt_len": context,
                }
                row |= {"head_version": version, "tail_version": version, "reward": episode % 2}
                rows.append(row | {"prompt": prompt, "completion": said})
                prompt += said + "out " * 40
            episodes.append((len(sizes), sum(sizes)))
        write_lines(tmp_path / f"run/rollout/{version}/{task}.jsonl", rows)
    played = run_of("run", tool_latency_s=0).trajectories
    assert sorted(zip(played["num_turns"], played["output_tokens"], strict=True)) == sorted(episodes)


def test_the_result_says_that_lengths_are_estimated_and_how_to_count_them(tmp_path):
    save_tables(tmp_path / "run", [1, 2])
    (warning,) = run_of("run").warnings
    assert warning.code == ESTIMATED
    assert "15 %; set workload.tokenizer" in warning


@pytest.mark.parametrize("folder", ["model", "hub/models--Qwen--Qwen3-1.7B/snapshots/0a1b"])
def test_the_model_s_tokenizer_counts_if_it_is_at_hand(tmp_path, folder):
    from tokenizers import Tokenizer, models, pre_tokenizers

    letters = Tokenizer(models.WordLevel({"?": 0}, unk_token="?"))
    letters.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    (tmp_path / folder).mkdir(parents=True)
    letters.save(f"{folder}/tokenizer.json")
    shape = {"model_type": "qwen3", "hidden_size": 1024, "intermediate_size": 3072, "num_hidden_layers": 4}
    shape |= {"num_attention_heads": 16, "num_key_value_heads": 8, "vocab_size": 1000, "head_dim": 128}
    (tmp_path / folder / "config.json").write_text(json.dumps(shape))
    save_tables(tmp_path / "run", [1, 2])
    run = sim.run(
        {**JOB, "workload": "run"} | ({"model_arch_config": "./model"} if folder == "model" else {})
    )
    assert not run.warnings
    assert run.trajectories["output_tokens"].min() == len("word " * 51)


@pytest.mark.parametrize(
    ("text", "counted"),
    [
        (
            "The engine keeps a request until its last token is written, so one long answer can hold back the whole "
            "step. A planner that knows this gives the slow requests more room.",
            35,
        ),
        (
            r"Let $x^2 + 12x - 45 = 0$. Then $x = \frac{-12 \pm \sqrt{144 + 180}}{2}$, so $x = 3$ or $x = -15$, "
            r"and the sum is $\boxed{-12}$.",
            71,
        ),
        (
            "def mean(values):\n    if not values:\n        return 0.0\n"
            "    total = sum(v for v in values if v > 0)\n    return total / len(values)\n",
            38,
        ),
    ],
    ids=["prose", "mathematics", "code"],
)
def test_the_estimate_is_near_the_count_of_qwen_s_tokenizer(text, counted):
    assert estimated_tokens(text) == pytest.approx(counted, rel=0.15)
