"""Policies from a notebook, a script or an edited module: what runs is what is hashed, sent and replayed."""

import importlib
import os
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

import sim
from executor.cli.main import main as executor_main
from libra.core.errors import UserError
from libra.migrations.hashes import differs
from libra.policies.registry import find_policy
from libra.usercode.digest import code_of
from libra.usercode.snapshot import identity
from sim.cli.main import main
from tests.support.cells import run_cell
from tests.system.tiny import write_experiment

ROOT = Path(__file__).parents[3]
CELL = """
from __future__ import annotations

import functools
from dataclasses import dataclass, field
from enum import Enum
from typing import Literal

import numpy as np

from libra.policies.admission import Admission, AdmissionConfig
from libra.policies.replanning.splitter import Split
from libra.policies.routing.placement import Placement

OFFSETS = np.array([0, 0])
WORDS = {"a", "b", "c"}


class Why(Enum):
    MINE = "mine"


@functools.cache
def pick(ids):
    return min(ids)


@dataclass(frozen=True, slots=True)
class Config:
    k: int = 0
    mode: Literal["x", "y"] = "x"
    weights: dict[str, float] = field(default_factory=dict)


class Base:
    @staticmethod
    def shift(by=0):
        return by

    @functools.cached_property
    def reason(self):
        return Why.MINE.value if "a" in WORDS else ""


class Mine(Base):
    def __init__(self, config: Config, rng):
        super().__init__()
        self.k = config.k
        self.placement = Placement(self.choose)

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        return (pick(tuple(view.replicas)) + self.k + self.shift() + int(OFFSETS[0])) % 2, self.reason


class Gate(Admission):
    def __init__(self, config: AdmissionConfig, rng):
        super().__init__(config, rng)


class Merge:
    def __init__(self, config: Config, rng, splitter):
        self.splitter = splitter

    def on_event(self, now, event, view):
        return self.splitter.on_event(now, event, view, lambda split, sizes, view: Split(4, [4]))
"""
EDITS = {
    "function": ("min(ids)", "max(ids)"),
    "global": ("[0, 0]", "[1, 0]"),
    "base class": ("by=0", "by=1"),
    "config default": ("k: int = 0", "k: int = 1"),
}


@pytest.fixture
def experiment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return write_experiment(tmp_path)


@pytest.fixture
def notebook(monkeypatch):
    """Runs a cell in a `__main__` without a file, and returns that module."""
    module = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)

    def run(cell):
        run_cell(cell, vars(module))
        return module

    return run


@pytest.fixture
def modules(tmp_path, monkeypatch):
    """Writes modules, and forgets them after the test."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    names = set()

    def write(**sources):
        for name, source in sources.items():
            (tmp_path / f"{name}.py").write_text(source)
        for name in sources.keys() - names:
            sys.modules.pop(name, None)  # Another test may have left a module of this name.
        names.update(sources)
        importlib.invalidate_caches()

    yield write
    for name in names:
        sys.modules.pop(name, None)


def replicas(sweep):
    return [set(run.turns["replica_id"]) for run in sweep.runs({})]


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_a_sweep_simulates_a_policy_again_after_an_edit(experiment, notebook, edit):
    assert replicas(sim.sweep(experiment, [notebook(CELL).Mine], out="out")) == [{0}]
    edited = notebook(CELL.replace(*edit)).Mine
    assert replicas(sim.sweep(experiment, [edited], out="out")) == [{1}]


def test_running_a_cell_again_or_adding_comments_is_no_edit(experiment, notebook):
    sim.sweep(experiment, [notebook(CELL).Mine], out="out")
    (manifest,) = Path("out/cells").glob("*/manifest.json")
    written = manifest.stat().st_mtime_ns
    sim.sweep(experiment, [sys.modules["__main__"].Mine], out="out")
    sim.sweep(experiment, [notebook(f"# a comment\n{CELL}\nunrelated = 1").Mine], out="out")
    assert manifest.stat().st_mtime_ns == written


@pytest.mark.parametrize(
    "use",
    [
        "from helper import pick",
        "import helper\ndef pick(ids): return helper.pick(ids)",
        "import helper\ndef pick(ids): return getattr(helper, 'pi' + 'ck')(ids)",
        "def pick(ids):\n    import helper\n    return helper.pick(ids)",
        "from helper import pick as other\ndef pick(ids): return globals()['other'](ids)",
        "import helper\npick = functools.partial(helper.pick)",
    ],
)
def test_a_helper_module_counts_as_it_is_loaded(modules, use):
    def digest():
        return code_of(find_policy("routing", "mine:Mine").policy).digest

    modules(helper="def pick(ids): return min(ids)", mine=f"{CELL}\n{use}\n")
    before = digest()
    modules(helper="def pick(ids): return max(ids)")
    assert digest() == before
    for name in ("helper", "mine"):
        importlib.reload(sys.modules[name])
    assert digest() != before


def test_workers_run_a_class_as_loaded_and_a_name_as_edited(experiment, modules):
    modules(mine=CELL)
    alone = sim.sweep(experiment, ["mine:Mine"], seeds=2)
    loaded = sys.modules["mine"].Mine
    modules(mine=CELL.replace(*EDITS["function"]))
    assert replicas(alone) == replicas(sim.sweep(experiment, [loaded], seeds=2, jobs=2)) == [{0}, {0}]
    reloaded = sim.sweep(experiment, ["mine:Mine"], seeds=2, jobs=2)
    assert replicas(reloaded) == [{1}, {1}]
    assert len({each.runs({})[0].manifest["policies"]["routing"] for each in (alone, reloaded)}) == 2


def test_workers_run_a_module_that_a_function_imports_as_it_is_loaded(experiment, modules):
    lazy = "def pick(ids):\n    import helper\n    return helper.pick(ids)"
    modules(helper="def pick(ids): return min(ids)", mine=f"{CELL}\n{lazy}\n")
    sim.run(experiment, "mine:Mine")
    modules(helper="def pick(ids): return max(ids)")
    assert replicas(sim.sweep(experiment, [sys.modules["mine"].Mine], seeds=2, jobs=2)) == [{0}, {0}]


def test_every_role_from_a_cell_runs_in_workers_and_replays(experiment, notebook):
    cell = notebook(CELL)
    arms = {
        "policies": [(cell.Mine, {"k": 1, "mode": "y"}), "least_connections"],
        "admissions": [(cell.Gate, {"prefetch_trajectories": 8})],
    }
    alone, together = (sim.sweep(experiment, **arms, jobs=jobs) for jobs in (1, 2))
    assert replicas(together)[0] == {1}
    assert [run.manifest for run in alone.runs({})] == [run.manifest for run in together.runs({})]
    planned = sim.sweep(experiment, planners=[None, cell.Merge], jobs=2)
    assert [run.plans["reason"].tolist() for run in planned.runs({})] == [["start"], ["start", "chosen"]]
    assert sim.replay(together).difference == sim.replay(planned).difference == ""


def test_a_class_that_cannot_be_pickled_runs_in_one_process(experiment, notebook):
    mine = notebook(CELL + "import threading\nMine.lock = threading.Lock()").Mine
    with pytest.raises(UserError, match=r"cannot be pickled .*lock.* or use jobs=1"):
        sim.sweep(experiment, [mine], seeds=2, jobs=2)
    assert replicas(sim.sweep(experiment, [mine])) == [{0}]


def test_a_saved_class_replays_on_request_and_leaves_the_live_one_alone(experiment, notebook, refused):
    mine = notebook(CELL).Mine
    sim.run(experiment, mine, out="r")
    notebook("def pick(ids): return max(ids)")
    assert "another version of the routing policy" in sim.replay("r").difference
    assert sim.replay("r", trust_code=True).difference == ""
    assert set(sim.run(experiment, mine).turns["replica_id"]) == {1}
    notebook("del Mine")
    assert "add --trust-code" in refused("replay", "r")
    assert main(["replay", "r", "--trust-code"]) == 0
    Path("r/policies.pickle").write_bytes(b"damaged")
    assert "cannot be loaded" in refused("replay", "r", "--trust-code")


def test_the_executor_says_where_a_class_from_a_cell_belongs(capsys):
    setting = "heterogeneous_rollout.scheduling={scheduler_type: '__main__:Mine'}"
    assert executor_main(["check", "executor_cipher_cpu", "--set", setting]) == 2
    assert "save its code as my_policy.py and name it my_policy:Mine" in capsys.readouterr().err


def test_a_script_needs_no_guard_and_is_the_same_code_in_every_process(experiment):
    sweep = "import sim\nprint(len(sim.sweep('tiny.yaml', [Mine], seeds=[1, 2], jobs=2, out='out').frame))\n"
    Path("script.py").write_text(CELL + sweep)
    for hash_seed in "12":  # the second finds the first one's cells, without a warning
        env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": hash_seed}
        done = subprocess.run([sys.executable, "script.py"], env=env, capture_output=True, text=True)
        assert (done.stdout, re.sub(r"note: workload: .*\n", "", done.stderr)) == ("2\n", "")
    assert main(["replay", "out", "--trust-code"]) == 0


def test_a_script_with_a_guard_may_hold_what_cannot_be_pickled(experiment):
    sweep = "print(len(sim.sweep('tiny.yaml', [Mine], seeds=[1, 2], jobs=2).runs({})))"
    Path("script.py").write_text(
        f"{CELL}\nimport sim, threading\nMine.lock = threading.Lock()\nif __name__ == '__main__':\n    {sweep}\n"
    )
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run([sys.executable, "script.py"], env=env, capture_output=True, text=True)
    assert (done.stdout, re.sub(r"note: workload: .*\n", "", done.stderr)) == ("2\n", "")


@pytest.mark.parametrize(
    ("call", "counts_others"),
    [
        ("eval(text, {'__builtins__': None}, {})", False),
        ("eval(text.strip(), dict(x=len(text)))", False),
        ("eval(text)", True),
        ("eval(text.replace('^', '**'))", True),
        ("eval(text, None, {})", True),
        ("eval(text, globals())", True),
    ],
)
def test_functions_beside_an_eval_count_only_if_it_can_call_them(notebook, call, counts_others):
    reward = notebook(f"def reward(text): return {call}\ndef other(): return 1").reward
    before, *released = identity(reward)[0].split()
    assert counts_others or len(set(released)) == 2, "release 0.5 counted the others in any case"
    assert not differs(released[-1], identity(reward)[0]), "a released run resumes"
    notebook("def other(): return 2")
    assert differs(before, identity(reward)[0]) == counts_others
    assert ("other" in code_of(reward).reads.get(id(reward.__globals__), {})) == counts_others
