"""`--fresh` deletes nothing before there is a successor, and never a file that Libra did not write."""

from dataclasses import dataclass
from pathlib import Path

import pytest

import sim
from libra.record.reader import Run
from sim.cli.main import main
from tests.system.tiny import files_below, write_experiment

pytestmark = pytest.mark.renders

VERBS = {"run": ["run", "tiny.yaml"], "sweep": ["sweep", "tiny.yaml", "--no-report", "--jobs", "1"]}
ROUTER = "heterogeneous_rollout.scheduling"


@dataclass(frozen=True)
class Config: ...


class Raises:
    def __init__(self, config: Config, rng): ...

    def on_event(self, now, event, view):
        raise KeyError("a defect")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_experiment(tmp_path)


@pytest.mark.parametrize("verb", VERBS.values(), ids=VERBS)
@pytest.mark.parametrize("setting", ["workload.path=typo.csv", f"{ROUTER}.scheduler_type={__name__}:Raises"])
def test_a_replacement_that_fails_leaves_the_earlier_result(verb, setting):
    assert main([*verb, "--out", "out"]) == 0
    before = files_below(Path("out"))
    assert main([*verb, "--out", "out", "--fresh", "--set", setting]) == (
        1 if "Raises" in setting and verb[0] == "run" else 2
    )
    assert files_below(Path("out")) == before


@pytest.mark.parametrize("verb", [*VERBS.values(), ["fleet", "two_pipelines"]], ids=[*VERBS, "fleet"])
def test_the_users_files_stay(verb):
    assert main([*verb, "--out", "out"]) == 0
    (record,) = (path.parent for path in Path("out").rglob("manifest.json"))
    mine = {Path("out/notes.txt"), Path("out/figures/mine.png"), record / "joined.parquet"}
    for path in mine:
        path.parent.mkdir(exist_ok=True)
        path.write_text("mine")
    before = (record / "manifest.json").read_bytes()
    assert main([*verb, "--out", "out", "--fresh", "--set", "description=again"]) == 0
    assert {path.read_text() for path in mine} == {"mine"}
    assert (record / "manifest.json").read_bytes() != before


def test_a_cell_that_is_gone_keeps_only_the_users_file():
    sim.sweep("tiny.yaml", seeds=[1], out="out")
    Path("out/cells/seed=1/notes.txt").write_text("mine")
    assert sim.sweep("tiny.yaml", seeds=[2], out="out", fresh=True).frame["seed"].tolist() == [2]
    assert list(files_below(Path("out/cells/seed=1"))) == ["notes.txt"]


@pytest.mark.parametrize("verb", VERBS.values(), ids=VERBS)
def test_nothing_of_the_earlier_result_is_left(verb):
    learning = f"{ROUTER}={{scheduler_type: cmlfq_cost, cmlfq_tree_path: tree.json}}"
    assert main([*verb, "--out", "out", "--set", learning, "--set", "seed=5"]) == 0
    assert list(Path("out").rglob("tree*"))
    assert main(["report", "out"]) == 0
    for out in ("out", "new"):
        assert main([*verb, "--out", out, "--fresh", "--record", "summary"]) == 0
    assert files_below(Path("out")).keys() == files_below(Path("new")).keys()


def test_a_sweep_does_not_delete_its_own_workload(refused):
    assert main([*VERBS["sweep"], "--out", "out"]) == 0
    workload = "workload={kind: run, path: out/cells/seed=0}"
    assert "the job reads this" in refused(*VERBS["sweep"], "--out", "out", "--fresh", "--set", workload)


def test_a_run_does_not_delete_its_own_workload(refused):
    assert main([*VERBS["run"], "--out", "out"]) == 0
    workload = "workload={kind: run, path: out}"
    assert "the job reads this" in refused(*VERBS["run"], "--out", "out", "--fresh", "--set", workload)


def test_a_notebook_cell_can_be_run_twice():
    for seed in (1, 2):
        assert sim.run("tiny.yaml", seed=seed, out="out", fresh=True).manifest["seed"] == seed
    assert Run.open("out").verify() == ""
