"""What a simulation says of its swaps and loans, against separate runs in which they are switched off."""

import json
import random
from dataclasses import dataclass
from itertools import pairwise

import pytest

import sim
from libra.api import Split
from sim.cli.main import main
from tests.support import manual
from tests.support.examples import IS_SOAK, soak_except
from tests.system.mechanisms import test_lending, test_replan

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

PLANNER = "global_resource_planner"
LONGER = "replanning and loans make this run"


def text_of(run):
    return " ".join(run.table().split())


def test_the_manuals_swap_is_reported_as_the_loss_that_it_is(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(manual.ROOT)
    exports = manual.R2E_SWAP.block.exports | {"MODEL_PATH": "", "MODEL_ARCH_CONFIG": "Qwen3-14B"}
    summaries, said = {}, {}
    for applies in "10":
        for name, value in (exports | {"GRP_DYNAMIC_RECONFIG_ENABLED": applies}).items():
            monkeypatch.setenv(name, value)
        out = tmp_path / applies
        assert main(["run", str(manual.R2E_SWAP.config), "--no-hint", "--out", str(out)]) == 0
        summaries[applies] = json.loads((out / "summary.json").read_text())
        said[applies] = "".join(capsys.readouterr())
    swapped_s, kept_s = (summaries[each]["makespan_s"] for each in "10")
    assert swapped_s > 1.1 * kept_s
    assert summaries["1"]["plan_gain_realised"] == pytest.approx(1 - swapped_s / kept_s)
    assert "changes: 1 change of plan cost" in said["1"]
    assert f"warning: {LONGER} {100 * (swapped_s / kept_s - 1):.1f} % longer" in said["1"]
    assert "changes:" not in said["0"]


def test_a_loan_that_pays_has_its_gain_and_no_warning():
    alone = sim.run(test_lending.TREE, record="summary")
    lent = sim.run(test_lending.TREE | {PLANNER: test_lending.PLANNER})
    saved_s = alone.summary["makespan_s"] - lent.summary["makespan_s"]
    assert lent.summary["plan_gain_realised"] == pytest.approx(saved_s / alone.summary["makespan_s"])
    assert "changes: 1 loan saved" in text_of(lent)
    assert "changes: 1 loan saved" in lent._repr_html_()
    assert not any(LONGER in line for line in lent.warnings)


@dataclass(frozen=True)
class ScriptConfig:
    num_changes: int = 6


class Script:
    """Changes between four replicas at TP 2 and two at TP 4, every three steps."""

    def __init__(self, config: ScriptConfig, rng, splitter):
        self.num_left, self.splitter = config.num_changes, splitter
        self.last_step = 0

    def on_event(self, now, event, view):
        return self.splitter.on_event(now, event, view, self.choose)

    def choose(self, split, sizes, view):
        if not self.num_left or view.trainer.version < self.last_step + 3:
            return None
        self.num_left, self.last_step = self.num_left - 1, view.trainer.version
        return Split(8, [4, 4] if split.rollout_tp[0] == 2 else [2, 2, 2, 2])


SCRIPTED = test_replan.TREE | {
    "total_steps": 22,
    "batch_size": 8,
    "max_concurrent_rollouts": 8,
    "max_head_offpolicyness": 0,
    "heterogeneous_rollout": {"instances": [{"tp": 2, "count": 4}]},
    "workload": {"kind": "preset", "preset": "tau_dialogue", "num_prompts": 80},
}


def test_each_change_is_judged_against_the_run_that_stops_short_of_it():
    runs = {n: sim.run(SCRIPTED, planner=Script, config={"num_changes": n}) for n in (0, 1, 2, 3, 6)}
    times_s = [run.summary["makespan_s"] for run in runs.values()]
    rows = runs[6].manifest["twins"]["changes"]
    assert [row["num_changes"] for row in rows] == [1, 1, 1, 3]
    assert [row["saved_s"] for row in rows] == pytest.approx([a - b for a, b in pairwise(times_s)])
    assert text_of(runs[6]).count(" s: 1 change of plan ") == 3
    assert "twins" not in runs[0].manifest
    assert any("a forced change of plan is predicted to make steps" in line for line in runs[6].warnings)


def test_a_sweep_has_the_net_gain_of_each_cell():
    arms = {"still": (Script, {"num_changes": 0}), "twice": (Script, {"num_changes": 2})}
    sweep = sim.sweep(SCRIPTED | {"total_steps": 10}, planners=arms, seeds=1, jobs=1)
    still, twice = (sweep.run(name) for name in arms)
    assert len(twice.manifest["twins"]["changes"]) == 1
    assert twice.manifest["twins"]["without_s"] == still.summary["makespan_s"]


def random_job(seed):
    rng = random.Random(seed)
    train_gpus, tp = rng.choice([4, 8, 12]), rng.choice([1, 2, 4])
    batch_size = rng.choice([16, 32, 64])
    return {
        "name": "random",
        "seed": seed,
        "hardware_config": rng.choice(["H100", "A800", "H200"]),
        "model_arch_config": rng.choice(["Qwen3-4B", "Qwen3-8B"]),
        "cluster": {"num_nodes": 2, "gpus_per_node": 8},
        "train_gpus": train_gpus,
        "batch_size": batch_size,
        "n_samples": 4,
        "total_steps": 100 if IS_SOAK else 20,
        "max_head_offpolicyness": rng.choice([0, 1, 4]),
        "max_concurrent_rollouts": batch_size * rng.choice([1, 2, 4]),
        "cost": {"profile": "generic"},
        "heterogeneous_rollout": {
            "instances": [{"tp": tp, "count": (16 - train_gpus) // tp}],
            "max_model_len": 40_960,
        },
        "workload": {
            "kind": "preset",
            "preset": rng.choice(["search_r1", "dapo_math", "tau_dialogue"]),
            "num_prompts": 2000,
        },
    }


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", soak_except(range(30), 0, 1))
def test_no_job_is_slowed_down_without_a_warning(seed):
    everything = {
        "enabled": True,
        "initial_allocation_strategy": "configured",
        "runtime_cluster_swap_enabled": True,
        "elastic_hybrid_planning_enabled": True,
    }
    off, on = (sim.run(random_job(seed) | {PLANNER: each}, record="summary") for each in ({}, everything))
    ratio = on.summary["makespan_s"] / off.summary["makespan_s"]
    print(f"seed {seed}: {ratio:.3f} times as long")
    assert any(LONGER in line for line in on.warnings) == (ratio > 1.01)
