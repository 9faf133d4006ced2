"""A user builds on a search's winner: another policy, a grid of its settings, and a comparison with it."""

import json
import shutil
from pathlib import Path

import pytest

import sim
from libra.api import UserError
from sim.cli.main import main

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

ROUTER = "heterogeneous_rollout.scheduling"
SEER = "libra.methods.seer:Seer"
BEST = {
    "hardware_config": "H100",
    "cluster": {"num_nodes": 1, "gpus_per_node": 2},
    "model_arch_config": "Qwen3-8B",
    "workload": {"kind": "preset", "preset": "single_turn"},
    **{"colocate": True, "train_gpus": 2, "total_steps": 1, "batch_size": 8, "n_samples": 4},
    "heterogeneous_rollout.instances": [{"tp": 1, "count": 2}],
    ROUTER: {"scheduler_type": "load_balance", "load_balance_strategy": "least_connections"},
    "policies.admission": {"kind": "kv_aware", "kv_budget_fraction": 0.7, "prefetch_trajectories": 16},
}


def child(folder, settings):
    (folder / "best.yaml").write_text(json.dumps(BEST))
    (folder / "mine.yaml").write_text(json.dumps({"base_config": "best.yaml", **settings}))
    return folder / "mine.yaml"


def test_a_file_that_builds_on_the_winner_can_name_other_policies(tmp_path):
    others = {ROUTER: {"scheduler_type": SEER}, "policies.admission": {"kind": "concurrency_and_staleness"}}
    values = sim.check(child(tmp_path, others)).values.value
    assert (values[f"{ROUTER}.scheduler_type"], values["policies.admission.prefetch_trajectories"]) == (
        SEER,
        16,
    )
    values = sim.check(child(tmp_path, {ROUTER: {"scheduler_type": "round_robin"}})).values.value
    assert values[f"{ROUTER}.load_balance_strategy"] == "round_robin"


def test_a_setting_that_the_new_policy_lacks_is_still_refused_where_it_is_named(tmp_path):
    file = child(tmp_path, {ROUTER: {"scheduler_type": SEER, "load_balance_strategy": "round_robin"}})
    with pytest.raises(UserError, match=r"mine.yaml.*load_balance_strategy"):
        sim.check(file)


@pytest.mark.parametrize("order", [1, -1])
def test_an_axis_of_one_policys_setting_is_crossed_with_a_baseline_that_lacks_it(tmp_path, capsys, order):
    policies = {"plain": {"policies.admission": {}}, "aware": {"policies.admission": {"kind": "kv_aware"}}}
    budgets = {f"b{each}": {"policies.admission.kv_budget_fraction": each / 10} for each in (5, 9)}
    axes = dict([("admission", policies), ("budget", budgets)][::order])
    file = child(tmp_path, {"sweep": {"axes": axes, "seeds": [0], "cost_range": "never"}})
    assert main(["sweep", str(file), "--jobs", "1", "--no-report", "--out", str(tmp_path / "sweep")]) == 0
    stored = [json.loads(each.read_text()) for each in tmp_path.glob("sweep/cells/*/manifest.json")]
    found = sorted(each["config"]["policies"]["admission"].get("kv_budget_fraction", 0) for each in stored)
    assert found == [0, 0, 0.5, 0.9]
    # Without its report, a sweep still prints its result.
    assert "tokens/s" in capsys.readouterr().out
    assert not list(tmp_path.glob("sweep/*.html"))


def test_one_table_under_two_paths_is_the_same_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("turns.csv", "other.csv"):
        shutil.copy(Path(__file__).parents[3] / "examples/agent_tutorial/turns.csv", name)

    def run(path):
        return sim.run(BEST | {"workload": {"kind": "turns", "path": path, "limit": 8}})

    first = run("turns.csv")
    assert "path" not in str(sim.compare({"a": first, "b": run(str(tmp_path / "turns.csv"))}))
    assert "workload.path" in str(sim.compare({"a": first, "b": run("other.csv")}))
