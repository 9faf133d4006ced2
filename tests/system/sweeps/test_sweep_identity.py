"""A sweep's results belong to its inputs: no edit, worker or order of cells changes them unnoticed."""

import importlib
import json
import re
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
import yaml
from hypothesis import example, given, settings
from hypothesis import strategies as st

import sim
from libra.core.errors import ResultWarning, UserError
from tests.support.examples import examples
from tests.system.tiny import EXPERIMENT, TURNS

ROUTER = """
import json
import random
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from libra.api import Placement
from NAME_helper import SHIFT


@dataclass(frozen=True)
class Config:
    mistake: str = ""


class Router:
    sent = Counter()

    def __init__(self, config: Config, rng):
        self.mistake, self.placement = config.mistake, Placement(self.choose)
        self.stride = json.loads(Path("table.json").read_text())["stride"]

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        if view.least_resident() is None:
            return None
        number = trajectory.trajectory_id // self.stride + SHIFT
        if self.mistake == "class state":
            self.sent["turns"] += 1
            number = self.sent["turns"] // 7
        elif self.mistake == "variable":
            import os
            os.environ["SENT"] = str(int(os.environ.get("SENT", 0)) + 1)
            number = int(os.environ["SENT"]) // 7
        elif self.mistake == "global random":
            number = random.randrange(2)
        elif self.mistake:
            Path(self.mistake).write_text(Path(self.mistake).read_text() + "\\n")
        return number % 2, "first"
"""
MODEL = {
    "model_type": "qwen3",
    "hidden_size": 1024,
    "intermediate_size": 3072,
    "num_hidden_layers": 28,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 151936,
}
AXES = {
    "workload.path": ["a.csv", "b.csv"],
    "size": {"given": {}, "small": {"batch_size": 2, "description": "small"}},
}


class Project:
    """A folder with one input of every kind. Its modules have names of their own."""

    def __init__(self, folder):
        self.folder, self.name = folder, f"router_{folder.name}".replace("-", "_")
        self.tree = json.loads(json.dumps(EXPERIMENT))
        self.tree |= {"hardware_config": "gpu.yaml", "model_arch_config": "model/config.json"}
        self.tree["heterogeneous_rollout"]["scheduling"] = {"scheduler_type": f"{self.name}.py:Router"}
        self.tree["workload"]["path"] = "a.csv"
        self.tree["sweep"] = {"seeds": 1, "axes": AXES | {"batch_size": [4]}}
        (folder / "model").mkdir()
        for file, text in {
            "e.yaml": yaml.safe_dump(self.tree, sort_keys=False),
            "a.csv": TURNS,
            "b.csv": TURNS.replace("900,120", "900,700"),
            "gpu.yaml": "base: H100\nmemory_bytes_per_s: 3.0e12\n",
            "model/config.json": json.dumps(MODEL),
            "table.json": '{"stride": 1}',
            "notes.txt": "first",
            f"{self.name}.py": ROUTER.replace("NAME", self.name),
            f"{self.name}_helper.py": "SHIFT = 0\n",
        }.items():
            (folder / file).write_text(text)

    def edit(self, file, old, new):
        path = self.folder / file.replace("NAME", self.name)
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def change(self, change):
        if change == "swap traces":
            first, second = (self.folder / "a.csv").read_text(), (self.folder / "b.csv").read_text()
            (self.folder / "a.csv").write_text(second)
            (self.folder / "b.csv").write_text(first)
        elif change == "reorder axes":
            axes = dict(reversed(self.tree["sweep"]["axes"].items()))
            tree = self.tree | {"sweep": {"seeds": 1, "axes": axes}}
            (self.folder / "e.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))
        else:
            self.edit(*change)

    def sweep(self, out, **arguments):
        return sim.sweep("e.yaml", out=out, **arguments)


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    return Project(tmp_path)


def results(sweep):
    return {
        run.cell: (
            run.summary.dropna().to_dict(),
            run.turns[["trajectory_id", "replica_id"]].to_numpy().tolist(),
            set(run.record.actions.reason),
        )
        for run in sweep.runs({})
    }


NAMED_CHANGES = {
    "gpu.yaml": ("gpu.yaml", "3.0e12", "1.0e12"),
    "b.csv": ("b.csv", "380,25", "380,26"),
    "a.csv": "swap traces",
    "config.json": ("model/config.json", '"num_hidden_layers": 28', '"num_hidden_layers": 14'),
    "table.json": ("table.json", "1", "2"),
    "total_steps": ("e.yaml", "total_steps: 2", "total_steps: 1"),
    "order of the axes": "reorder axes",
    r"\.py:Router": ("NAME.py", '"first"', '"other"'),
    "Router": ("NAME_helper.py", "0", "1"),
}


@pytest.mark.parametrize("named", NAMED_CHANGES)
@pytest.mark.filterwarnings("ignore:.*has no effect")
def test_a_changed_input_is_named_and_simulated_anew_and_loses_no_cell(project, named, capsys):
    if named != "order of the axes":  # Only that change needs axes that overlap.
        project.tree["sweep"]["axes"] = {"workload.path": AXES["workload.path"]}
        (project.folder / "e.yaml").write_text(yaml.safe_dump(project.tree, sort_keys=False))
    project.edit("NAME.py", "os.environ", "VARIABLES")  # The router's inputs must all be known.
    first = project.sweep("out")
    before = results(first)
    project.change(NAMED_CHANGES[named])
    capsys.readouterr()
    after = results(project.sweep("out"))
    assert re.search(f"note: .*{named} has changed", capsys.readouterr().err)
    assert results(project.sweep("new")) == after != before
    assert not any(run.record.verify() for run in first.runs({}))


@st.composite
def changes(draw):
    """One digit of any file, or a change of the files' roles."""
    file = draw(
        st.sampled_from(["a.csv", "gpu.yaml", "model/config.json", "table.json", "e.yaml", "NAME_helper.py"])
    )
    return file, draw(st.integers(0, 200)), draw(st.sampled_from("12468"))


@settings(max_examples=examples(48))
@given(changes())
@example(("notes.txt", 0, "1"))
@pytest.mark.filterwarnings("ignore")
def test_any_edit_changes_the_identity_or_no_result(change):
    file, position, digit = change
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(sys, "path", sys.path[:])
        project = Project(Path(folder))
        project.sweep("out")
        path = project.folder / file.replace("NAME", project.name)
        text = path.read_text()
        places = [i for i, character in enumerate(text) if character.isdigit()] or [0]
        at = places[position % len(places)]
        path.write_text(text[:at] + digit + text[at + 1 :])
        try:
            resumed = project.sweep("out")
        except UserError:
            assert path.read_text() != text
            assert file != "notes.txt"
        else:
            assert results(resumed) == results(project.sweep("new"))


@pytest.mark.filterwarnings("ignore:.*has no effect")
def test_a_project_may_move(tmp_path, monkeypatch):
    (tmp_path / "first").mkdir()
    Project(tmp_path / "first")
    built_in = {"heterogeneous_rollout.scheduling": {}}
    before = results(sim.sweep(tmp_path / "first/e.yaml", set=built_in, out=tmp_path / "first/out"))
    shutil.move(tmp_path / "first", tmp_path / "second")
    assert results(sim.sweep(tmp_path / "second/e.yaml", set=built_in, out=tmp_path / "second/out")) == before


ONE_ARM = {"sweep.axes": {}}
MISTAKE = "heterogeneous_rollout.scheduling.mistake"


@pytest.mark.parametrize("file", ["a.csv", "gpu.yaml", "model/config.json"])
def test_a_cell_fails_if_an_input_changes_while_the_sweep_runs(project, file):
    points = {"before": {}, "editing": {MISTAKE: "notes.txt"}, "after": {}}
    project.edit("NAME.py", "Path(self.mistake)", f"Path({file!r})")
    with pytest.warns(UserWarning, match=f"2 of 3 cells failed.*{file} is not what the sweep began with"):
        sweep = project.sweep("out", set={"sweep.axes": {"arm": points}})
    assert sweep.frame.status.tolist() == ["finished", "failed", "failed"]


def test_cells_that_read_different_contents_of_a_policys_file_are_named(project):
    points = {"before": {}, "editing": {MISTAKE: "table.json"}, "after": {}}
    sweep = project.sweep("out", set={"sweep.axes": {"arm": points}})
    assert any("table.json changed while the sweep ran" in line for line in sweep.warnings)


@pytest.mark.parametrize("mistake", ["class state", "variable", "global random"])
def test_a_cell_depends_on_neither_the_workers_nor_the_cells_before_it(project, mistake):
    mistaken = ONE_ARM | {MISTAKE: mistake}
    alone = results(project.sweep("alone", set=mistaken, seeds=[2]))
    one, two = (project.sweep(f"jobs{jobs}", set=mistaken, seeds=3, jobs=jobs) for jobs in (1, 2))
    assert results(one) == results(two)
    assert results(one)["seed=2"] == alone["seed=2"]
    assert any("Router keeps state on its class" in line for line in one.warnings) == (
        mistake == "class state"
    )
    assert any("environment variable SENT" in line for line in one.warnings) == (mistake == "variable")


def test_a_class_from_an_edited_file_runs_as_loaded_with_a_warning(project, monkeypatch):
    monkeypatch.syspath_prepend(project.folder)
    router = importlib.import_module(project.name).Router
    project.edit("NAME.py", '"first"', '"other"')
    with pytest.warns(
        ResultWarning, match=f"{project.name}.py was edited, but Router runs as Python loaded it"
    ):
        run = sim.run("e.yaml", router)
    assert "first" in set(run.record.actions.reason)
    assert "other" in set(sim.run("e.yaml", f"{project.name}:Router").record.actions.reason)


LAYOUTS = {
    name: {"heterogeneous_rollout.instances": [{"tp": tp, "count": 4 // tp}], "max_concurrent_rollouts": 8}
    for name, tp in (("small", 1), ("large", 2))
}


def test_set_wins_over_the_points(project):
    project.tree["heterogeneous_rollout"].pop("scheduling")
    experiment = project.tree | {"sweep": {"seeds": 1, "axes": {"layout": LAYOUTS}}}
    with pytest.warns(
        UserWarning, match="overrides max_concurrent_rollouts in these points .*: small, large"
    ):
        sweep = sim.sweep(experiment, set={"max_concurrent_rollouts": 4})
    assert [run.record.config["max_concurrent_rollouts"] for run in sweep.runs({})] == [4, 4]


def test_set_is_refused_where_it_would_erase_an_axis(project, refused):
    project.edit("e.yaml", f"{project.name}.py:Router", "round_robin")
    said = refused("sweep", "e.yaml", "--set", "workload.path=a.csv", "--out", "out")
    assert said.startswith("--set workload.path: workload.path is what tells workload.path=a.csv from")
    assert not (project.folder / "out").exists()
