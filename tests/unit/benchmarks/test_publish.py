"""One command runs the changed studies, continues after an interruption, and lists the figures that moved."""

import importlib.util
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.publish import publish_changed
from benchmarks.publishing.commands import STUDIES, Study
from benchmarks.publishing.moved import moved_figures
from benchmarks.publishing.store import ROOT, Result, hashes, publish, read_results

STUDY = """
import sys
from pathlib import Path
from benchmarks.publishing.store import Result, hashes, publish

name = sys.argv[1]
with open("started", "a") as file:
    print(name, file=file)
gain = Path(f"{name}.csv").read_text()
if gain == "crash":
    sys.exit("it broke")
publish(Result(name, "", "", hashes([f"{name}.csv"], Path()), values={"gain": gain}), Path("benchmarks/results"))
sys.exit(1)  # as when a goal is missed
"""
MINE = {name: Study((f"study {name}",)) for name in "ab"}


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    results = tmp_path / "benchmarks/results"
    results.mkdir(parents=True)
    for package in ("libra", "sim"):
        (tmp_path / package).mkdir()
    (tmp_path / "study.py").write_text(STUDY)
    (tmp_path / "started").touch()
    for name in MINE:
        (tmp_path / f"{name}.csv").write_text("1 %")
        publish(Result(name, "", "", hashes([f"{name}.csv"], tmp_path), values={"gain": "1 %"}), results)
    return tmp_path


def published(checkout, studies=MINE):
    return publish_changed(studies, checkout / "out", 1, checkout)


def test_only_a_changed_study_runs(checkout, capsys):
    assert published(checkout) == 0
    assert capsys.readouterr().out.endswith("No figure moved.\n")
    (checkout / "b.csv").write_text("2 %")
    assert published(checkout) == 0
    assert (checkout / "started").read_text().split() == ["b"]
    assert "b.gain: 1 % -> 2 %" in capsys.readouterr().out


def test_a_second_pass_runs_the_rest_and_lists_the_figures_of_both(checkout, capsys):
    (checkout / "a.csv").write_text("crash")
    (checkout / "b.csv").write_text("2 %")
    assert published(checkout) == 1
    log = capsys.readouterr().err.strip().removeprefix("a: wrote no current result; see ")
    assert Path(log).read_text() == "it broke\n"
    (checkout / "a.csv").write_text("3 %")
    assert published(checkout) == 0
    assert (checkout / "started").read_text().split() == ["a", "b", "a"]
    assert "a.gain: 1 % -> 3 %\nb.gain: 1 % -> 2 %\n" in capsys.readouterr().out


def test_a_study_without_its_data_is_named_and_keeps_its_result(checkout, capsys):
    (checkout / "a.csv").write_text("2 %")
    assert published(checkout, {"a": Study(("study a",), needs=("data/runs.csv",))}) == 1
    assert "a: is left out, since it needs data/runs.csv" in capsys.readouterr().err
    assert read_results(checkout / "benchmarks/results")["a"].values == {"gain": "1 %"}


def test_a_new_row_moves_no_other():
    before = Result("mine", "", "", {}, tables={"arms": [["Arm", "Ratio"], ["x", "1"], ["x", "2"]]})
    after = replace(before, tables={"arms": [["Arm", "Ratio"], ["w", "5"], ["x", "1"], ["x", "3"]]})
    assert moved_figures(before, after) == ["mine.arms, x (2): 2 -> 3", "mine.arms, w: nothing -> 5"]
    assert moved_figures(None, after) == ["mine: is new"]


def test_every_result_has_a_command_that_exists():
    assert sorted(STUDIES) == sorted(read_results())
    modules = {words[0] for study in STUDIES.values() for words in study.arguments(Path("a folder"), 1)}
    assert [module for module in modules if importlib.util.find_spec(module) is None] == []
