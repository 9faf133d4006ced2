"""A row gives the same task in every container, or is refused with its line and column."""

import csv
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from executor.tasks.builtin.answers import choice_of
from executor.tasks.builtin.math_tasks import accepted_answers
from executor.tasks.datasets.loading import load
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.environments.base import Message
from executor.tasks.environments.task_data import read_prompt
from libra.config.tasks.parts import ColumnsConfig
from libra.core.errors import UserError
from tests.unit.executor.tasks.test_own_data import episode_of, make

CALL = {"type": "function", "function": {"name": "tram", "arguments": {"stop": "Harbour"}}}
TOOL = {
    "type": "function",
    "function": {"name": "tram", "parameters": {"properties": {"stop": {"type": "string"}}}},
}
OTHER = {
    "type": "function",
    "function": {"name": "bus", "parameters": {"properties": {"line": {"type": "string"}}}},
}
CHAT = [
    {"role": "user", "content": 'It\'s "late".\nWhen?'},
    {"role": "assistant", "content": None, "tool_calls": [CALL]},
    {"role": "tool", "content": "08:14", "tool_call_id": "c1"},
    {"role": "assistant", "content": "At 08:14."},
]
MESSAGES = (
    Message("user", CHAT[0]["content"]),
    Message("assistant", "", {"tool_calls": [CALL]}),
    Message("tool", "08:14", {"tool_call_id": "c1"}),
)


def written(folder, container, rows):
    path = folder / f"rows.{container}"
    if container == "parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
    elif container == "csv":
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, rows[0])
            writer.writeheader()
            writer.writerows(
                {k: v if isinstance(v, str) else json.dumps(v) for k, v in row.items()} for row in rows
            )
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def loaded(path, chat=True):
    return load(path, lambda row: read_prompt(ColumnsConfig(), row, ("prompt",), chat=chat))


def as_numpy_writes(items):
    return "[" + "\n ".join(map(repr, items)) + "]"


@pytest.mark.parametrize("container", ["jsonl", "parquet", "csv"])
@pytest.mark.parametrize(
    "stored", [list, json.dumps, repr, as_numpy_writes, lambda items: json.dumps(json.dumps(items))]
)
def test_a_chat_and_its_tools_are_read_however_they_are_stored(tmp_path, container, stored):
    row = {"prompt": stored(CHAT), "tools": stored([TOOL, OTHER])}
    (task,) = loaded(written(tmp_path, container, [row])).items
    assert (task.messages, task.tools, task.solution) == (MESSAGES, (TOOL, OTHER), "At 08:14.")


@pytest.mark.parametrize("container", ["jsonl", "parquet", "csv"])
@pytest.mark.parametrize(
    "text", ['{"a":1}', '["x",  "y"]', '[{"name": "Ann", "role": "chef"}]', "[1, 2] is what?"]
)
def test_text_that_looks_like_json_stays_text(tmp_path, container, text):
    (task,) = loaded(written(tmp_path, container, [{"prompt": text, "answer": "a"}])).items
    assert (task.text, task.messages) == (text, ())


@pytest.mark.parametrize(
    "prompt",
    [
        [{"role": "user", "content": [{"type": "text", "text": "Name "}, {"type": "text", "text": "one."}]}],
        [{"from": "human", "value": "Name one."}, {"from": "gpt", "value": "Two"}],
        ['{"role": "user", "content": "Name one."}'],
        '{"messages": [{"role": "user", "content": "Name one."}]}',
        {"Role": "User", "Content": "Name one."},
    ],
)
def test_dialects_of_a_chat(prompt):
    assert read_prompt(ColumnsConfig(), Row({"prompt": prompt}), ("prompt",)).messages == (
        Message("user", "Name one."),
    )


@pytest.mark.parametrize(
    ("row", "chat", "problem"),
    [
        ({"prompt": json.dumps(CHAT)[:-9]}, True, "prompt begins like a chat"),
        (
            {"prompt": [{"role": "user", "content": [{"type": "image_url"}]}]},
            True,
            "message 1 of prompt: .*image_url",
        ),
        (
            {"prompt": "<image> What?", "images": ["a.png"]},
            True,
            "its prompt has <image> for the column images",
        ),
        ({"prompt": "Hi", "tools": ["calculator"]}, True, "tools is not a list of JSON objects"),
        (
            {"prompt": "Hi", "chat_template_kwargs": {"a": 1}},
            True,
            "chat_template_kwargs cannot be set by a row",
        ),
        ({"prompt": "Hi", "tools": [TOOL]}, False, "tools describes tools"),
        ({"prompt": CHAT}, False, "prompt has tool_calls"),
    ],
)
def test_what_cannot_be_carried_is_refused(tmp_path, row, chat, problem):
    with pytest.raises(UserError, match=f"rows.jsonl:2: {problem}.*skip_bad_rows"):
        loaded(written(tmp_path, "jsonl", [{"prompt": "Fine"}, row]), chat)


@pytest.mark.parametrize("kind", ["gsm8k", "dapo_math", "search_r1", "dataset", "code_agent"])
def test_every_environment_passes_tools_and_calls_on(tmp_path, kind):
    row = {
        "tools": [TOOL],
        "reward_model": '{"ground_truth": "7"}',
        "test_cases": {"inputs": [""], "outputs": ["7"]},
    }
    row["question" if kind == "code_agent" else "messages"] = json.dumps(CHAT)
    prompt = episode_of(make(tmp_path, kind, row)).first_prompt
    assert (prompt.messages, prompt.tools[0]) == (MESSAGES, TOOL)


@pytest.mark.parametrize("container", ["jsonl", "csv"])
def test_total_rows_and_repeated_headers_are_counted_and_left_out(tmp_path, container):
    pairs = [("1 + 1?", "2"), ("prompt", "Answer"), ("Total", "a word"), ("Total cost?", "5"), ("Total", "7")]
    data = loaded(written(tmp_path, container, [{"prompt": q, "answer": a} for q, a in pairs]))
    if container != "csv":  # Only a spreadsheet has such rows.
        assert [task.text for task in data.items] == [question for question, _ in pairs]
        return
    assert [task.text for task in data.items] == ["1 + 1?", "Total", "Total cost?"]
    assert data.left_out == {"repeated headers": 1, "total rows": 1}


@pytest.mark.parametrize(
    ("reference", "accepted"),
    [
        ('["12", "x = 12"]', ("12", "x = 12")),
        (["3", "three"], ("3", "three")),
        ("['3' '4']", ("3", "4")),
        ("[1, 2]", ("[1, 2]",)),
        (r"\textbf{(B)}\ 12", (r"\textbf{(B)}\ 12", "B", "12")),
        (r"Since $3 + 5 = \boxed{8}$, we have $x = 5$.", ("8",)),
        ("3 + 5 = 8 apples\n#### 8", ("8",)),
        ("3 hours and 20 minutes", ("3 hours and 20 minutes",)),
        (r"x = 1 \text{ or } x = 2", (r"x = 1 \text{ or } x = 2",)),
        ("The sum is $3 + 5 = 8$, since $x = 5$.", None),
        (r"\boxed{1} and \boxed{2}", None),
        ([1, 2], None),
        ("proof", None),
        (float("nan"), None),
    ],
)
def test_references_are_classified(reference, accepted):
    if accepted is None:
        with pytest.raises(BadRow, match=r"^answer"):
            accepted_answers(Row({"answer": reference}), "answer")
    else:
        assert accepted_answers(Row({"answer": reference}), "answer") == accepted


@pytest.mark.parametrize(
    ("answer", "letter"),
    [
        *[
            (text, "B")
            for text in (r"\textbf{(B)}\ 12", r"\text{(B) } \frac{1}{2}", "B: the median", "B. 12", "B (12)")
        ],
        *[
            (text, None)
            for text in ("(B) or (C)", "B, C", "(A)(B)", "B + 1", "B^2", "B. 12, C. 13", "(B) and C", "12")
        ],
    ],
)
def test_only_a_single_choice_has_a_letter(answer, letter):
    assert (choice_of(answer) or [None])[0] == letter
