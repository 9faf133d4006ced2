"""Repositories to repair without an agent: outcomes of tests, rows of a data set, edits, folders."""

import json
import os
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.repos.outcomes import credit, read_expected, read_outcomes
from executor.tasks.repos.tasks import IMAGE_HIDDEN_TESTS, Files, load_tasks, read_task
from executor.tasks.repos.tiny import tiny_tasks, write_data_set
from executor.tasks.tools.edit_file import edit
from executor.tasks.tools.workspace import Workspaces, remove_tree
from libra.config.tasks.coding import R2EGymConfig
from libra.core.errors import UserError

ROOT = Path(__file__).resolve().parents[5]


def test_outcomes_are_read_from_pytest_and_unittest():
    pytest_says = """\
        PASSED tests/test_a.py::test_before_the_summary
        ==== short test summary info ====
        \x1b[32mPASSED\x1b[0m tests/test_a.py::TestQueue::\x1b[1mtest_order\x1b[0m
        PASSED tests/test_a.py::test_names[a b]
        FAILED tests/test_a.py::test_end - assert 1 == 2
        ERROR tests/test_b.py::test_broken
        SKIPPED [1] tests/test_b.py:3: not today
        """
    assert read_outcomes(textwrap.dedent(pytest_says)) == {
        "TestQueue.test_order": "PASSED", "test_names[a b]": "PASSED", "test_end": "FAILED", "test_broken": "ERROR",
    }  # fmt: skip
    unittest_says = """\
        test_new (test_hidden.TestHidden.test_new) ... ok
        test_old (test_hidden.TestHidden) ... FAIL
        test_bad (tests.deep.test_hidden.TestHidden.test_bad) ... ERROR
        """
    assert read_outcomes(textwrap.dedent(unittest_says)) == {
        "TestHidden.test_new": "PASSED", "TestHidden.test_old": "FAILED", "TestHidden.test_bad": "ERROR",
    }  # fmt: skip
    assert read_outcomes("Traceback ...") == {}


def test_credit_is_for_the_expected_outcomes_and_no_others():
    expected = read_expected(
        '{"\\u001b[1mTestA.test_b\\u001b[0m - x": "PASSED", "test_c": "FAILED", "": "PASSED"}'
    )
    assert expected == {"TestA.test_b": "PASSED", "test_c": "FAILED"}
    assert credit(expected, expected, partial=False) == 1
    for outcomes in ({**expected, "test_d": "PASSED"}, {**expected, "test_c": "PASSED"}, {}):
        assert credit(outcomes, expected, partial=False) == 0
    assert credit({**expected, "test_c": "PASSED"}, expected, partial=True) == 0.5
    for bad in ("[]", "{}", "x", '{"a": 1}', '{"": "PASSED"}'):
        with pytest.raises(ValueError, match=r"."):
            read_expected(bad)


def test_a_row_of_the_public_layout_names_its_image(tmp_path):
    row = {
        "docker_image": "org/aiohttp:abc", "expected_output_json": '{"test_a": "PASSED"}',
        "problem_statement": "Title\n[ISSUE]\nIt is broken.\n[/ISSUE]", "repo_name": "aiohttp", "commit_hash": "abc",
    }  # fmt: skip
    task = read_task(Row(row), tmp_path, in_container=True)
    assert (task.issue, task.image, task.expected) == (
        "It is broken.",
        "org/aiohttp:abc",
        {"test_a": "PASSED"},
    )
    assert (task.repository, task.tests, task.hidden_test_command) == (None, None, IMAGE_HIDDEN_TESTS)
    with pytest.raises(
        BadRow, match="has no column repo_path, and a repository in an image needs backend: docker"
    ):
        read_task(Row(row), tmp_path, in_container=False)
    with pytest.raises(BadRow, match="expected_output_json is not a JSON object"):
        read_task(Row({**row, "expected_output_json": "[]"}), tmp_path, in_container=True)
    with pytest.raises(BadRow, match=r"expected_output_json is not JSON \(Expecting value"):
        read_task(Row({**row, "expected_output_json": "PASSED"}), tmp_path, in_container=True)
    with pytest.raises(BadRow, match=r"repo_path: .* is not a folder"):
        read_task(Row({**row, "repo_path": "nowhere"}), tmp_path, in_container=False)


def test_a_data_set_is_written_and_read_and_its_first_bad_row_named(tmp_path):
    tasks = tiny_tasks("programs", 12, 3)
    assert tasks == tiny_tasks("programs", 12, 3)
    assert len({task.issue for task in tasks}) == 10
    file = write_data_set(tmp_path, tasks)
    read = load_tasks(str(file), in_container=False, skip_bad_rows=False)
    assert [(task.issue, task.expected) for task in read.items] == [
        (task.issue, task.expected) for task in tasks
    ]
    copied = tmp_path / "copy"
    read.items[0].repository.copy_to(copied)
    texts = {path.name: path.read_text() for path in copied.iterdir()}
    assert texts == tasks[0].repository.texts
    rows = file.read_text().splitlines()
    rows[4] = json.dumps({**json.loads(rows[4]), "expected_output_json": ""})
    file.write_text("\n".join(rows))
    with pytest.raises(
        UserError, match=rf"{file}:5: expected_output_json is empty; 1 of 12 rows cannot be used"
    ):
        load_tasks(str(file), in_container=False, skip_bad_rows=False)
    assert len(load_tasks(str(file), in_container=False, skip_bad_rows=True).items) == 11


def test_files_in_a_folder_and_as_texts_are_the_same(tmp_path):
    files = Files({"a.py": "x = 1\n", "deep/b.txt": "ä"})
    files.copy_to(tmp_path / "one")
    target = tmp_path / "two"
    target.mkdir()
    subprocess.run(["tar", "-xz", "-C", target], input=Files(folder=tmp_path / "one").archive(), check=True)
    subprocess.run(["tar", "-xz", "-C", target], input=files.archive(), check=True)
    assert (target / "deep/b.txt").read_text() == "ä"
    assert sorted(path.name for path in target.rglob("*")) == ["a.py", "b.txt", "deep"]


def test_an_edit_is_made_where_it_is_meant_or_not_at_all(tmp_path):
    file = tmp_path / "new" / "a.py"
    assert edit(file, "", "one two\r\none") == ""
    assert edit(file, "", "again").endswith("is there already; say in old what to replace")
    assert "stands there 2 times" in edit(file, "one", "1")
    assert "stands there 0 times" in edit(file, "three", "3")
    assert edit(file, "two\r\n", "2\n") == ""
    assert file.read_bytes() == b"one 2\none"


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"max_turns": 0}, "max_turns must be at least 1"),
        ({"stop_reward": 1.5}, "stop_reward must lie in"),
        ({"max_prompt_tokens": -1}, "max_prompt_tokens must not be negative"),
        ({"tests_time_limit_s": 0}, "tests_time_limit_s must be positive"),
    ],
)
def test_settings_that_make_no_sense_are_refused(settings, words):
    with pytest.raises(ValueError, match=words):
        R2EGymConfig(**settings)


def test_a_workspace_goes_with_its_last_holder(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    workspaces = Workspaces()
    one, two = workspaces.new(), workspaces.new()
    (two.path / "file").touch()
    locked = one.path / "a" / "b"
    locked.mkdir(parents=True)
    (locked / "c").touch()
    locked.chmod(0)
    locked.parent.chmod(0)
    (one.path / "link").symlink_to(tmp_path)
    path = one.path
    del one
    assert not path.exists()
    two.close()
    two.close()
    three = workspaces.new()
    assert list(path.parent.iterdir()) == [three.path]
    workspaces.close()
    assert list(tmp_path.iterdir()) == []
    assert workspaces.new().path.exists()  # and goes at once: nobody holds it
    workspaces.close()


def test_what_a_killed_process_left_is_removed_by_the_next(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    code = (
        "import time; from executor.tasks.tools.workspace import Workspaces; "
        "w = Workspaces(); one = w.new(); print(one.path, flush=True); time.sleep(99)"
    )
    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, stdout=subprocess.PIPE, text=True) as other:
        left = Path(other.stdout.readline().strip())
        os.utime(left.parent, (time.time() - 999,) * 2)
        own = Workspaces()
        own.new()
        assert left.exists()  # it is in use
        other.kill()
    own.close()
    own.new()
    assert not left.exists()
    own.close()
    remove_tree(tmp_path / "nothing")
