"""Parquet's JSON type reads like the same rows in JSON Lines."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from executor.tasks.datasets.loading import read_rows
from libra.core.errors import UserError
from libra.system.tables.reader import TableFile, read_table
from tests.support import scripted

ANSWERS = [7, "3/4", "y", None, [1, "a"], {"a": None}]


def stored(values):
    return pa.array(
        [None if each is None else json.dumps(each).replace("/", r"\/") for each in values], pa.json_()
    )


def write(folder, **columns):
    pq.write_table(pa.table(columns), folder / "d.parquet")
    return folder / "d.parquet"


def test_it_is_decoded_in_columns_structs_and_lists(tmp_path):
    struct = pa.StructArray.from_arrays([stored(ANSWERS), pa.array(['"text"'] * 6)], ["truth", "plain"])
    path = write(
        tmp_path, top=stored(ANSWERS), struct=struct, list=pa.ListArray.from_arrays(range(7), struct)
    )
    inner = [{"truth": each, "plain": '"text"'} for each in ANSWERS]
    wanted = [{"top": each["truth"], "struct": each, "list": [each]} for each in inner]
    assert [record for _, record in TableFile(path).values()] == wanted


def test_a_table_has_the_cells_of_json_lines(tmp_path):
    scripted.write_rows(tmp_path / "d.jsonl", [{"id": each} for each in ANSWERS[:3]])
    for path in (tmp_path / "d.jsonl", write(tmp_path, id=stored(ANSWERS[:3]))):
        assert read_table(path).columns["id"] == ["7", "3/4", "y"]


def test_a_json_value_keeps_its_nulls_and_a_struct_loses_them(tmp_path):
    tools = pa.StructArray.from_arrays(
        [stored([{"default": None}]), pa.array([None], pa.string())], ["a", "b"]
    )
    ((_, row),) = read_rows(write(tmp_path, Tools=pa.ListArray.from_arrays([0, 1], tools), extra=tools))
    assert row.nested("tools") == [{"a": {"default": None}}]
    assert row.nested("extra.a") == {"default": None}


@pytest.mark.parametrize(
    ("text", "reason"),
    [("3/4", "does not fit its column's type"), ("[" * 5000 + "]" * 5000, "nest")],
    ids=["text", "deep"],
)
def test_a_damaged_value_names_its_row(tmp_path, text, reason):
    with pytest.raises(UserError, match=f"d.parquet, row 2: .*{reason}"):
        read_table(write(tmp_path, answer=pa.array(["7", text], pa.json_())))


def test_right_answers_earn_their_reward(tmp_path):
    answers = {"What is 3 + 4?": 7, "What is half of 3/2?": "3/4", "Which letter follows x?": "y"}
    write(tmp_path, question=list(answers), answer=stored(answers.values()))
    (tmp_path / "reward.py").write_text(
        "def score(response, answer):\n    return float(response == str(answer))\n"
    )
    task = {"kind": "dataset", "data_path": "d.parquet", "reward_function": "reward.py:score"}

    def right(prompt, turn):
        return next(str(answer) for question, answer in answers.items() if question in prompt)

    run = scripted.train(tmp_path, task, right, "batch_size=6", "n_samples=2")
    assert [sample.reward for sample in run.trainer.batches[1].samples] == [1] * 6
