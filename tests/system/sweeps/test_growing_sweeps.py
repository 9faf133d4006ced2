"""A sweep's folder takes more seeds, more arms and edited policies, and simulates only what is new."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, suppress
from pathlib import Path
from types import ModuleType

import pandas as pd
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import sim
from libra.core.errors import UserError
from sim.cli.main import main
from sim.sweeps import execute, incremental
from tests.support.examples import IS_SOAK, examples
from tests.system.tiny import EXPERIMENT, write_experiment

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

WORKLOAD = {"workload": {"kind": "preset", "preset": "single_turn", "num_prompts": 4, "length_scale": 0.05}}
POLICY = """
import runpy
from dataclasses import dataclass
from importlib import util
from libra.api import Placement

def by_spec(path):
    spec = util.spec_from_file_location("knobs", path)
    spec.loader.exec_module(module := util.module_from_spec(spec))
    return module

@dataclass(frozen=True)
class Config:
    pass

class Mine:
    def __init__(self, config: Config, rng):
        self.width = {width}
        self.placement = Placement(self.choose)

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        return (trajectory.trajectory_id % self.width, "in turn") if view.least_turns() else None
"""


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def simulated(monkeypatch):
    """The names of the cells that were simulated."""
    names, simulate = [], execute.simulate

    def noting(resolved, directory, **options):
        result = simulate(resolved, directory, **options)
        names.append(directory.name)
        return result

    monkeypatch.setattr(execute, "simulate", noting)
    return names


@pytest.fixture
def mine(monkeypatch):
    """Returns a function that runs a notebook cell with the policy, and returns the class."""
    module = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)

    def run(width):
        exec(POLICY.format(width=width), vars(module))
        return module.Mine

    return run


def sweep(arms, seeds=1, out="out", **more):
    return sim.sweep(EXPERIMENT | WORKLOAD, arms, seeds=seeds, out=out, **more)


def test_more_seeds_an_arm_and_an_edit_simulate_only_what_is_new(simulated, mine):
    few = 8 if IS_SOAK else 2
    stages = [
        (few, ["round_robin"], 2, 2 * few),
        (2 * few, ["round_robin"], 2, 2 * few),
        (2 * few, ["round_robin", "least_connections"], 2, 2 * few),
        (2 * few, ["round_robin", "least_connections"], 1, 2 * few),
        (few, ["round_robin"], 2, 0),
    ]
    for seeds, others, width, num_new in stages:
        simulated.clear()
        grown = sweep([*others, mine(width)], seeds, record="summary")
        assert len(simulated) == num_new
        new = sweep([*others, mine(width)], seeds, out=None, record="summary")
        pd.testing.assert_frame_equal(grown.frame, new.frame)
        assert str(grown) == str(new)


def test_a_result_follows_its_own_runs(mine):
    before = sweep([mine(2)])
    after = sweep([mine(1)])
    assert (set(before.run().turns.replica_id), set(after.run().turns.replica_id)) == ({0, 1}, {0})
    sweep([mine(2)])
    assert after.run().train_steps.finished_s.max() == pytest.approx(after.frame.makespan_s[0], abs=1)
    assert after.run().directory.parts[-3] == "earlier"


def test_a_result_whose_runs_were_deleted_says_so(mine):
    before, single = sweep([mine(2)]), sim.run(EXPERIMENT | WORKLOAD, mine(2), out="run")
    sweep([mine(1)], fresh=True)
    sim.run(EXPERIMENT | WORKLOAD, mine(1), out="run", fresh=True)
    for run in (before.run(), single):
        with pytest.raises(UserError, match="another run has replaced this one"):
            list(run.record.steps())


@pytest.mark.parametrize(
    "read",
    [
        "runpy.run_path('knobs.py')['WIDTH']",
        "(lambda scope: exec(open('knobs.py').read(), scope) or scope['WIDTH'])({})",
        "by_spec('knobs.py').WIDTH",
    ],
)
def test_a_settings_script_that_a_policy_runs_counts(mine, simulated, monkeypatch, read):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    for width, num_simulated in ((2, 1), (2, 1), (1, 2), (2, 2)):
        Path("knobs.py").write_text(f"WIDTH = {width}")
        assert sweep([mine(read)]).run().turns.replica_id.nunique() == width
        assert len(simulated) == num_simulated


def test_an_outdated_report_goes_and_fresh_deletes_only_libras_files(tmp_path):
    write_experiment(tmp_path)
    command = ["sweep", "tiny.yaml", "--out", "out", "--jobs", "1"]
    assert main(command) == 0
    Path("out/cells/seed=0/notes.txt").write_text("mine")
    assert main([*command, "--no-report", "--set", "total_steps=1"]) == 0
    assert not Path("out/report.html").exists()
    assert main([*command, "--no-report", "--fresh"]) == 0
    assert [path.name for path in Path("out/earlier").rglob("*.*")] == ["notes.txt"]


def test_a_cell_is_not_stored_in_a_folder_that_another_sweep_has_taken(monkeypatch):
    simulate = execute.simulate

    def taken_meanwhile(*arguments, **options):
        file = Path("out/sweep.json")
        file.write_text(json.dumps(json.loads(file.read_bytes()) | {"stamps": {}}))
        return simulate(*arguments, **options)

    monkeypatch.setattr(execute, "simulate", taken_meanwhile)
    with pytest.raises(UserError, match="another sweep has taken this folder"):
        sweep(["round_robin"])
    assert not list(Path("out/cells").iterdir())


GRIDS = st.tuples(
    st.lists(st.sampled_from(["round_robin", "least_connections"]), unique=True, max_size=2),
    st.lists(st.integers(0, 2), unique=True, min_size=1, max_size=2),
    st.sampled_from([1, 2]),
)
MOVES = st.one_of(
    st.tuples(st.just("whole"), GRIDS, st.none()),
    st.tuples(st.just("interrupted"), GRIDS, st.integers(0, 6)),
    st.tuples(st.just("two writers"), GRIDS, GRIDS),
)


def interrupting_at(patch, number):
    """Interrupt the sweep at one of its renames of a cell or writes of `sweep.json`."""
    calls = iter(range(number, -1000, -1))

    def counted(function):
        def call(*arguments, **options):
            if next(calls) == 0:
                raise KeyboardInterrupt
            return function(*arguments, **options)

        return call

    patch.setattr(os, "rename", counted(os.rename))
    patch.setattr(incremental.atomic, "write_file", counted(incremental.atomic.write_file))


@settings(max_examples=examples(80, in_ci=3), deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(MOVES, min_size=2, max_size=4))
def test_no_cell_is_lost_or_stale(tmp_path_factory, simulated, moves):
    truth = {}

    def run(grid, out="out"):
        arms, seeds, _ = grid
        return sweep([*arms, "mine.py:Mine"], seeds, out=out, record="summary")

    def check(result, grid):
        if repr(grid) not in truth:
            count = len(simulated)
            truth[repr(grid)] = run(grid, out=None).frame
            del simulated[count:]
        pd.testing.assert_frame_equal(result.frame, truth[repr(grid)])

    simulated.clear()
    with chdir(tmp_path_factory.mktemp("growing")):
        wanted = set()
        for kind, grid, more in moves:
            Path("mine.py").write_text(POLICY.format(width=grid[2]))
            sim.check(EXPERIMENT | WORKLOAD, "mine.py:Mine")  # Two threads must not load an edit at once.
            grids = [grid, (*more[:2], grid[2])] if kind == "two writers" else [grid]
            wanted |= {
                (arm, seed) for arms, seeds, width in grids for arm in (width, *arms) for seed in seeds
            }
            if kind == "interrupted":
                with pytest.MonkeyPatch.context() as patch, suppress(KeyboardInterrupt):
                    interrupting_at(patch, more)
                    run(grid)
                continue
            with ThreadPoolExecutor() as threads:
                results = list(threads.map(run, grids))
            for result, each in zip(results, grids, strict=True):
                check(result, each)
        stored = list(Path("out").rglob("[!.]*/manifest.json"))
        assert len(simulated) == len(stored) <= len(wanted), "each cell is simulated once, and is still there"
