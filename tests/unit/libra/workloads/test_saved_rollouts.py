"""Rollouts as people have them: tables of lengths, DataFrames, and prompts with their completions."""

import json
import re

import pandas as pd
import pytest
import yaml

from executor.runtime.world.source import task_columns
from executor.tasks.environments.base import Task
from libra.core.errors import UserError
from libra.system.tables.reader import TableFile
from libra.workloads._shaping.prompt_columns import workload_columns
from libra.workloads.check import check_trace, drain
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload
from sim.cli.main import main

ROWS = [(f"q{i // 8}", 200 + i // 8, 900 + 37 * i) for i in range(64)]
OWN = "prompt_id,prompt_tokens,output_tokens"
CALL = {"id": "c", "type": "function", "function": {"name": "python", "arguments": json.dumps("x; " * 132)}}
COMPLETION = [
    {"role": "assistant", "content": "", "tool_calls": [json.dumps(CALL)]},
    {"role": "tool", "content": "page" * 600, "tool_calls": None},
    {"role": "assistant", "content": "It is the 2nd one.  ", "tool_calls": None},
]
RESULTS = [
    {"example_id": n // 2, "prompt": [{"role": "user", "content": "Why?" * 10}], "completion": COMPLETION}
    for n in range(4)
]


def write_csv(folder, header, rows=ROWS):
    path = folder / "rollouts.csv"
    path.write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]) + "\n")
    return path


def write_records(folder, records):
    path = folder / "rollouts.jsonl"
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def played(path, **options):
    config = TurnTableWorkload(path=str(path), repeat=1, **options)
    (chunk,) = drain(TurnTableSource(config, seed=0, n_samples=1, base_dir=path.parent))
    return chunk


@pytest.mark.parametrize(
    "header", [OWN, "uid,prompt_len,response_len", "Example ID,Input Tokens,Completion Tokens"]
)
def test_a_table_of_lengths_keeps_its_groups_and_is_described_in_three_lines(tmp_path, capsys, header):
    assert main(["check", str(write_csv(tmp_path, header))]) == 0
    assert capsys.readouterr().out.splitlines()[1:4] == [
        "groups: 8 of 8 rollouts, 64 in all",
        "turns: 1 a rollout, 64 in all",
        "tokens (P50 / P90 / P99 / max): prompt 204 / 207 / 207 / 207, output 2,066 / 2,998 / 3,208 / 3,231",
    ]


@pytest.mark.parametrize(("second_length", "prompt_ids"), [(50, [0, 0, 0, 0]), (70, [1, 1, 0, 0])])
def test_each_step_has_its_own_groups_and_the_same_prompt_keeps_its_id(tmp_path, second_length, prompt_ids):
    rows = [(10, "a", second_length, 3), (9, "a", 50, 1), (10, "a", second_length, 4), (9, "a", 50, 2)]
    chunk = played(write_csv(tmp_path, f"global_step,{OWN}", rows))
    assert chunk.output_tokens.tolist() == [1, 2, 3, 4]
    assert chunk.group_id.tolist() == [0, 0, 1, 1]
    assert chunk.prompt_id.tolist() == prompt_ids


@pytest.mark.parametrize(
    ("header", "rows", "named", "num_turns"),
    [
        ("uid,prompt_len,response_len,gen_len", [(*row, 5) for row in ROWS], "response_len or gen_len", 64),
        ("uid,task,prompt_len,response_len", [(row[0], *row) for row in ROWS], "task or uid", 64),
        ("puzzle,prompt_tokens,output_tokens", ROWS, "puzzle", 64),
        ("prompt_id,prompt_tokens,size", ROWS, "size", 64),
        ("prompt_id,a,b", ROWS, "a may be the prompt's tokens, and b", 64),
        (
            f"trajectory_id,round,{OWN}",
            [(i, t, q, n + t * 9000, out * (1 - t)) for i, (q, n, out) in enumerate(ROWS) for t in (0, 1)],
            "trajectory_id",
            128,
        ),
    ],
)  # fmt: skip
def test_an_ambiguous_table_gets_one_line_with_a_mapping_that_works(tmp_path, header, rows, named, num_turns):
    path = write_csv(tmp_path, header, rows)
    with pytest.raises(UserError, match=named) as caught:
        check_trace(path)
    (mapping,) = re.findall(r"\{.*\}", str(caught.value))
    assert "\n" not in str(caught.value)
    figures = check_trace(path, columns=yaml.safe_load(mapping)).figures
    assert (figures["num_groups"], figures["num_turns"]) == (8, num_turns)
    assert (figures["first_prompt_tokens"]["max"], figures["turn_output_tokens"]["max"]) == (207, 3231)


def test_a_missing_prompt_id_is_refused_at_its_line(tmp_path):
    with pytest.raises(UserError, match="line 3, column uid: is empty"):
        check_trace(write_csv(tmp_path, "uid,prompt_len,response_len", [("a", 5, 5), ("", 5, 6)]))


@pytest.mark.parametrize("columns", [{}, {"input": "prompt", "output": "completion"}])
def test_tool_replies_are_input_and_tool_calls_are_output(tmp_path, columns):
    chunk = played(write_records(tmp_path, RESULTS), columns=columns)
    assert chunk.group_id.tolist() == [0, 0, 1, 1]
    assert chunk.output_tokens.tolist() == [101, 5] * 4
    assert chunk.prompt_tokens.tolist() == [10, 711] * 4
    assert chunk.tool_names[chunk.tool[0]] == "python"


@pytest.mark.parametrize("stored", [[CALL], [json.dumps(CALL)], json.dumps([CALL]), CALL])
def test_a_tool_call_has_its_tokens_however_it_is_stored(tmp_path, stored):
    messages = [{"role": "user", "content": "Add."}, {"role": "assistant", "tool_calls": stored}]
    assert played(write_records(tmp_path, [{"messages": messages}])).output_tokens.tolist() == [101]


def test_a_completion_with_a_broken_message_is_not_read_as_text(tmp_path):
    broken = RESULTS[0] | {"completion": [{"content": "No role."}, *COMPLETION]}
    with pytest.raises(UserError, match="line 1: message 1 has no role"):
        played(write_records(tmp_path, [broken]))


def test_examples_in_the_prompt_are_not_generated(tmp_path):
    record = {"prompt": COMPLETION, "completion": [{"role": "assistant", "content": "Four"}]}
    chunk = played(write_records(tmp_path, [record]))
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([706], [1])


def test_a_slime_sample_is_split_at_its_loss_mask(tmp_path):
    sample = {"group_index": 7, "prompt": "Why?", "response": "So.", "reward": {"score": 1.0, "acc": True}}
    sample |= {"tokens": list(range(30)), "response_length": 20}
    masked = sample | {"loss_mask": [1] * 3 + [0] * 12 + [1] * 5}
    chunk = played(write_records(tmp_path, [masked, sample]))
    assert chunk.prompt_tokens.tolist() == [10, 25, 10]
    assert chunk.output_tokens.tolist() == [3, 5, 20]
    assert (chunk.group_id.tolist(), chunk.reward.tolist()) == ([0, 0], [1, 1])
    with pytest.raises(UserError, match="line 1: loss_mask has 2 entries, but response_length is 20"):
        played(write_records(tmp_path, [sample | {"loss_mask": [1, 1]}]))


@pytest.mark.parametrize("records", [RESULTS, [dict(zip(OWN.split(","), row, strict=True)) for row in ROWS]])
def test_a_dataframe_and_its_csv_read_like_the_file(tmp_path, monkeypatch, records):
    monkeypatch.chdir(tmp_path)
    frame = pd.DataFrame(records)
    frame.to_csv("saved.csv")
    expected = check_trace(write_records(tmp_path, records)).overview
    for given in (frame, frame.set_index(frame.columns[0]), tmp_path / "saved.csv"):
        assert check_trace(given).overview == expected
    assert check_trace(frame).path == check_trace(frame.copy()).path
    with pytest.raises(UserError, match="the DataFrame is empty"):
        check_trace(frame[:0])


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
def test_prompt_columns_have_the_same_types_in_both_drivers(tmp_path, suffix):
    own = {"is_hard": [True, False], "level": [2.0, float("nan")], "code": ["007", "8"]}
    frame = pd.DataFrame({"uid": ["a", "b"], "prompt_len": 5, "response_len": 9, **own})
    path = tmp_path / f"rollouts.{suffix}"
    {
        "csv": lambda: frame.to_csv(path, na_rep="NaN"),
        "jsonl": lambda: frame.to_json(path, orient="records", lines=True),
        "parquet": lambda: frame.to_parquet(path),
    }[suffix]()
    config = TurnTableWorkload(path=path.name)
    simulated = workload_columns(config, list(own), 0, tmp_path)
    tasks = [Task(i, "text", meta={"row": row}) for i, (_, row) in enumerate(TableFile(path).values())]
    real = task_columns(tasks, list(own))
    assert simulated(0) == real(0) == '{"is_hard": true, "level": 2.0, "code": "007"}'
    assert simulated(1) == real(1) == '{"is_hard": false, "level": null, "code": "8"}'
    with pytest.raises(UserError, match="'response_len' is not known before a rollout"):
        workload_columns(config, ["response_len"], 0, tmp_path)
