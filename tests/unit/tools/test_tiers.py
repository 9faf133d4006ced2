"""How tests are recorded, divided into tiers and slices, and selected."""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import PurePosixPath
from types import SimpleNamespace

import numpy as np

from tests.support.tiers import choosing, plugin
from tests.support.tiers.table import ROOT, SLICES, UNTRIED, Row, read_costs, write_costs

HERE = "tests/unit/tools/test_tiers.py"


def costing(own_s, *marks, **fixtures):
    return choosing.Test(own_s, fixtures, list(marks))


def reaching(**spans):
    return {name: np.arange(*span) for name, span in spans.items()}


def tiers_of(tests, lines, earlier=None):
    return {name: row.tier for name, row in choosing.choose_tiers(tests, lines, earlier or {}).items()}


def test_the_users_of_a_fixture_share_its_cost_and_waiting_counts_in_part(tmp_path):
    def recorded(test, times, made=None, uses=(), passed=True):
        fields = {"made": made or {}, "uses": list(uses), "passed": passed, "marks": []}
        return json.dumps({"test": test, "times": times} | fields)

    rows = [
        recorded("first", [6.5, 7], made={"run": [6, 6]}, uses=["run"]),
        recorded("second", [0.25, 0.3], uses=["run"]),
        recorded("waits", [0.1, 8]),
        recorded("skipped", [0, 0], passed=False),
    ]
    (tmp_path / "costs.jsonl").write_text("\n".join(rows))
    table = choosing.choose_tiers(choosing.read_tests(tmp_path), {}, {})
    assert {name: row.cost_s for name, row in table.items()} == {"first": 3.5, "second": 3.25, "waits": 2}


def test_each_test_is_recorded_with_its_own_lines_also_if_another_ran_them_first(tmp_path):
    (tmp_path / "test_it.py").write_text(
        "from libra.core.errors import UserError\n"
        "def test_one(): UserError('a')\ndef test_two(): UserError('a')\ndef test_none(): pass\n"
    )
    options = ["-p", "no:nbmake", "-p", plugin.__name__, "--record-costs", tmp_path / "out"]
    command = [sys.executable, "-m", "pytest", *options, "--rootdir", tmp_path, tmp_path / "test_it.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    tests, lines = choosing.read_tests(tmp_path / "out"), choosing.read_lines(tmp_path / "out")
    assert len(tests) == 3
    assert list(lines["test_it.py::test_one"]) == list(lines["test_it.py::test_two"]) != []
    assert "test_it.py::test_none" not in lines


def test_the_budget_goes_to_the_tests_that_add_the_most_lines_a_second():
    tests = {
        "wide": costing(1),
        "same": costing(1),
        "other": costing(1),
        "slow": costing(2),
        "none": costing(0.1),
    }
    lines = reaching(wide=(0, 100), same=(0, 90), other=(100, 160), slow=(200, 280))
    assert choosing.fill_quick(tests, lines, set(), 2.5) == {"wide", "other"}
    assert choosing.fill_quick(tests, lines, {"slow"}, 3) == {"slow", "wide"}


def test_a_fixture_is_paid_once():
    tests = {"one": costing(0.5, run=2), "two": costing(0.5, run=2)}
    lines = reaching(one=(0, 10), two=(10, 15))
    assert choosing.fill_quick(tests, lines, set(), 2) == set()
    assert choosing.fill_quick(tests, lines, set(), 3) == {"one", "two"}


def test_marks_and_costs_decide_the_tier_of_a_test_that_adds_no_line():
    tests = {
        "cheap": costing(0.01),
        "cheap and real": costing(0.01, "real"),
        "short": costing(2),
        "dear": costing(2.1),
        "essential": costing(1000, "essential"),
        "always": costing(50, "always"),
        "installs": costing(0.01, "installs"),
    }
    always = dict.fromkeys(["cheap and real", "short", "always", "installs"], "always")
    assert tiers_of(tests, reaching(installs=(0, 99))) == always | {"dear": "1", "essential": "quick"}


def test_slices_have_equal_costs_and_whole_files():
    rows = {
        f"{file}.py::{test}": Row("", 3 + file % 7) for file in range(200) for test in range(file % 3 + 1)
    }
    sliced, totals = choosing.with_slices(rows), Counter()
    for row in sliced.values():
        totals[row.tier] += row.cost_s
    assert totals.keys() == set(SLICES)
    assert max(totals.values()) - min(totals.values()) <= 3
    assert len({(test.partition("::")[0], row.tier) for test, row in sliced.items()}) == 200


def test_tests_that_were_not_recorded_keep_their_rows_and_their_share_of_the_budget(tmp_path):
    earlier = {f"{HERE}::costing": Row("quick", choosing.QUICK_S), "tests/gone.py::test_it": Row("1", 3)}
    write_costs(earlier, tmp_path / "costs.tsv")
    found = tiers_of({"new": costing(1)}, reaching(new=(0, 9)), read_costs(tmp_path / "costs.tsv"))
    assert found == {f"{HERE}::costing": "quick", "new": "always"}


ROWS = {"a.py::q": Row("quick", 1), "a.py::a": Row("always", 1)}
ROWS |= {f"{number}.py::s": Row(number, 9) for number in SLICES}
MARKED = {
    "new": (),
    "new_real": ("real",),
    "new_installs": ("installs",),
    "new_essential": ("real", "essential"),
}


def selected(monkeypatch, tier, number=None, changed=()):
    marks = dict.fromkeys(ROWS, ()) | MARKED
    items = [SimpleNamespace(nodeid=name, get_closest_marker=own.__contains__) for name, own in marks.items()]
    hook = SimpleNamespace(pytest_deselected=lambda items: None)
    monkeypatch.setattr(plugin, "read_costs", lambda: ROWS)
    monkeypatch.setattr(plugin, "changed_folders", list)
    monkeypatch.setattr(plugin, "changed_files", lambda *_: list(changed))
    plugin.pytest_collection_modifyitems(
        SimpleNamespace(getoption={"tier": tier, "slice": number}.get, hook=hook), items
    )
    return [item.nodeid for item in items]


def test_every_test_runs_in_each_ci_run_or_in_one_slice(monkeypatch):
    assert selected(monkeypatch, "quick") == ["a.py::q", "new", "new_essential"]
    for number in SLICES:
        assert selected(monkeypatch, "rest", number) == [
            "a.py::a",
            f"{number}.py::s",
            "new_real",
            "new_installs",
        ]
    assert sorted(selected(monkeypatch, "quick") + selected(monkeypatch, "rest")) == sorted([*ROWS, *MARKED])


def test_an_untried_test_is_in_no_tier_until_it_passes_a_recording(monkeypatch):
    name = f"{HERE}::costing"
    monkeypatch.setitem(ROWS, name, Row(UNTRIED, 0))
    assert [name in selected(monkeypatch, tier) for tier in ("quick", "rest", None)] == [False, False, True]
    assert tiers_of({}, {}, ROWS) == {name: UNTRIED}
    assert tiers_of({name: costing(5)}, {}, ROWS) == {name: "1"}


def test_the_tests_of_changed_folders_go_first(monkeypatch):
    assert selected(monkeypatch, "rest", "2", changed=["7.py"])[:3] == ["7.py::s", "a.py::a", "2.py::s"]


def test_the_newest_changes_get_the_time_for_other_slices(tmp_path):
    def commit(name, text=""):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        for words in (["init", "-q"], ["add", name], ["commit", "-qm", name]):
            git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=false"]
            subprocess.run([*git, *words], cwd=tmp_path, check=True, capture_output=True)

    files = {
        "tests/system/test_old.py": "from sim.old.part import it\n",
        "tests/system/test_imports.py": "from sim.new.part import it\n",
        "tests/unit/sim/new/test_mirrors.py": "",
    }
    for name, text in (files | {"sim/old/part.py": "", "sim/new/part.py": ""}).items():
        commit(name, text)
    folders = plugin.changed_folders(tmp_path)
    assert folders[:2] == [PurePosixPath("sim/new"), PurePosixPath("sim/old")]
    rows = {f"{name}::test": Row("1", 0.4 * plugin.CHANGED_S) for name in files}
    assert plugin.changed_files(rows, folders, tmp_path) == list(files)[1:]


def test_a_failure_prints_the_command_that_repeats_its_slice():
    command = ["make", "test-rest", "SLICE=3"]
    done = subprocess.run(
        command, cwd=ROOT, env={"PATH": os.environ["PATH"], "MAKE": "false"}, capture_output=True, text=True
    )
    assert done.returncode != 0
    assert "To repeat these tests, run: make test-rest SLICE=3\n" in done.stderr


def test_the_table_has_only_known_tiers_and_a_job_on_slurm_in_every_run():
    rows = read_costs()
    assert {row.tier for row in rows.values()} - {UNTRIED} == {"quick", "always", *SLICES}
    assert any(
        test.startswith("tests/real/slurm/test_faults") and row.tier == "always" for test, row in rows.items()
    )
