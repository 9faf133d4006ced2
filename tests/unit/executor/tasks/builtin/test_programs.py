"""Programming tasks from files, and which answers count as right. Nothing runs here."""

import base64
import json
import os
import pickle
import zlib

import pytest

from executor.tasks.builtin.code_agent import CodeAgent
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.programs.judge import Case, is_right
from executor.tasks.programs.tasks import made_tasks, read_task, solutions
from libra.config.tasks.coding import CodeAgentConfig
from libra.core.errors import UserError


@pytest.mark.parametrize(
    ("answer", "expected", "right"),
    [
        ("3\n4\n", "3 4", True),
        ("3 4 5", "3 4", False),
        ("0.3333333", "0.33333334", True),
        ("0.34", "0.33", False),
        ("yes", "Yes", False),
        ("1.0", "1", False),
        ("1", "1.0", True),
        ("", "0", False),
        (3, 3, True),
        (3, 3.0000001, True),
        (True, 1, False),
        (None, 0, False),
        ([1, [2.0]], [1, [2]], True),
        ([1, 2], [2, 1], False),
        (7, [7], True),
        ([7], 7, False),
        (10**400, 1.5, False),
        ("7", 7, False),
        ({"a": [1]}, {"a": [1]}, True),
        (float("nan"), float("nan"), False),
    ],
)
def test_answers_that_are_right(answer, expected, right):
    function = "" if isinstance(expected, str) else "f"
    assert is_right(answer, Case("", expected), function) is right


def packed(tests: object) -> str:
    """As LiveCodeBench keeps its private tests."""
    return base64.b64encode(zlib.compress(pickle.dumps(json.dumps(tests)))).decode()


def live(**columns) -> Row:
    public = [{"input": "[1, 2]\n3", "output": "4", "testtype": "functional"}]
    row = {
        "question_content": "Add.", "starter_code": "class Solution:", "metadata": '{"func_name": "add"}',
        "public_test_cases": json.dumps(public),
    }  # fmt: skip
    return Row({**row, **columns})


def test_both_public_layouts_become_the_same_cases():
    called = {"inputs": [[[1, 2], 3]], "outputs": [4], "fn_name": "add"}
    plain = read_task(Row({"question": "Add.", "test_cases": json.dumps(called), "starter_code": ""}))
    assert (plain.hidden, plain.function) == ((Case([[1, 2], 3], 4),), "add")
    printed = read_task(
        Row({"question": "Add.", "test_cases": {"inputs": ["1 2", ["1", "2"]], "outputs": ["3", "3"]}})
    )
    assert printed.hidden == (Case("1 2", "3"), Case("1\n2", "3"))
    assert (printed.examples, printed.function) == (printed.hidden[:1], "")
    private = [{"input": "[5]\n1", "output": "6"}]
    for column in (packed(private), json.dumps(private)):
        task = read_task(live(private_test_cases=column))
        assert task.examples == (Case([[1, 2], 3], 4),)
        assert task.hidden == (*task.examples, Case([[5], 1], 6))
        assert (task.function, task.starter_code) == ("add", "class Solution:")


class Harmful:
    """Unpickled, it would run a command."""

    def __reduce__(self):
        return os.system, ("touch /tmp/harm",)


@pytest.mark.parametrize(
    ("row", "words"),
    [
        (Row({"question": "x"}), "has no column test_cases"),
        (Row({"question": "x", "test_cases": "{"}), "test_cases is not JSON"),
        (
            Row({"question": "x", "test_cases": {"inputs": ["1"], "outputs": []}}),
            "has 1 inputs and 0 outputs",
        ),
        (Row({"question": "x", "test_cases": {"inputs": [], "outputs": []}}), "test_cases is empty"),
        (Row({"question": " ", "test_cases": {"inputs": ["1"], "outputs": ["1"]}}), "question is empty"),
        (live(public_test_cases="[{}]"), "public_test_cases has a test without input and output"),
        (live(public_test_cases="[]"), "public_test_cases is empty"),
        (live(private_test_cases="&&&"), "private_test_cases cannot be unpacked"),
        (
            live(private_test_cases=base64.b64encode(zlib.compress(pickle.dumps(Harmful()))).decode()),
            "private_test_cases cannot be unpacked .it holds a posix.system",
        ),
    ],
)
def test_a_row_that_cannot_be_used_says_why(row, words):
    with pytest.raises(BadRow, match=words):
        read_task(row)


def test_a_data_set_is_read_by_its_path(tmp_path):
    file = tmp_path / "code.jsonl"
    good = json.dumps({"question": "x", "test_cases": {"inputs": ["1"], "outputs": ["1"]}})
    file.write_text(f"{good}\n{{}}\n")
    with pytest.raises(
        UserError, match=rf"{file}:2: has no column test_cases .*; 1 of 2 rows cannot be used"
    ):
        CodeAgent(CodeAgentConfig(data_path=str(file)))
    assert len(CodeAgent(CodeAgentConfig(data_path=str(file), skip_bad_rows=True)).tasks) == 1


def test_tasks_made_here_are_repeatable_and_have_solutions():
    assert made_tasks("functions", 12, 1) == made_tasks("functions", 12, 1)
    assert {task.function for task in made_tasks("functions", 10, 1)} == set(solutions())
    for settings in ({"max_turns": 0}, {"case_time_limit_s": 0}, {"max_turn_tokens": -1}):
        with pytest.raises(ValueError, match=next(iter(settings))):
            CodeAgentConfig(**settings)
