"""`sim plan`: a table for people, a file for programs, and one line for what cannot be planned."""

import json

import pytest

from sim.cli.main import main
from tests.system.tiny import write_experiment


@pytest.fixture
def plan(tmp_path, capsys):
    """Run the verb on the tiny experiment; status, stdout, stderr."""

    def run(*argv, **changes):
        path = write_experiment(tmp_path, changes)
        status = main(["plan", str(path), *map(str, argv)])
        told = capsys.readouterr()
        return status, told.out, told.err

    return run


def test_the_best_plan_stands_beside_the_configured_one(plan):
    status, out, err = plan()
    assert status == 0
    best, configured = out.splitlines()[3:5]
    assert best.startswith("best ")
    assert configured.startswith("configured  4 train (TP 4 x DP 1), 4 roll out (2 x TP 2)")
    assert "plans looked at in" in err
    assert "none is faster" in err


def test_the_file_has_all_that_a_program_wants(plan, tmp_path):
    status, out, _ = plan("--explain", "--json", tmp_path / "plan.json")
    found = json.loads((tmp_path / "plan.json").read_text())
    assert status == 0
    assert found["lower_bound_gap"] == 0.0
    assert found["solve_cpu_s"] >= 0.0
    assert sum(found["plan"]["rollout_tp"]) == found["plan"]["rollout_gpus"]
    assert found["predicted"]["step_s"] <= found["configured"]["step_s"]
    assert found["predicted"]["waits_for"] in ("training", "rollout", "staleness")
    assert found["runners_up"]
    for other in found["runners_up"]:
        assert other["reason"] in out
        assert other["predicted"]["step_s"] >= found["predicted"]["step_s"]


def test_the_settings_it_writes_give_that_plan(plan, tmp_path):
    plan("--json", tmp_path / "plan.json")
    settings = json.loads((tmp_path / "plan.json").read_text())["settings"]
    _, out, _ = plan(**settings)
    best, configured = (line.split(maxsplit=1)[1] for line in out.splitlines()[3:5])
    assert best == configured


def test_the_best_plans_are_simulated_where_that_is_asked_for(plan, tmp_path):
    status, out, err = plan("--simulate", 3, "--json", tmp_path / "plan.json")
    found = json.loads((tmp_path / "plan.json").read_text())["simulated"]
    assert status == 0
    plans = found["plans"]
    assert f"{len(plans)} plans simulated in" in err
    assert plans[0]["predicted_step_s"] == min(each["predicted_step_s"] for each in plans)
    rows = out.partition("predicted s")[2].splitlines()[2:]
    table = [line.split()[-2:] for line in rows[: len(plans)]]
    by_simulation = sorted(plans, key=lambda each: each["simulated_step_s"])
    assert table == [
        [f"{each[f'{name}_step_s']:,.1f}" for name in ("simulated", "predicted")] for each in by_simulation
    ]
    assert plan("--simulate", -1)[2].startswith("error: --simulate -1: give the number of plans")


def test_plans_for_another_cluster_are_simulated_there(plan):
    status, out, _ = plan("--gpus", 16, "--simulate", 1)
    assert status == 0
    assert "simulated s" in out


def test_the_manuals_dry_run_names_what_stays_idle(plan):
    forced = ("force_train_gpus=8", "force_rollout_tp_list=[4, 2, 2]")
    sets = [part for setting in forced for part in ("--set", f"global_resource_planner.{setting}")]
    status, out, _ = plan("--gpus", 24, *sets)
    assert status == 0
    assert "8 train" in out
    assert "8 roll out (1 x TP 4, 2 x TP 2)" in out
    assert "8 GPUs stay idle" in out


def test_a_recorded_run_is_a_history(plan, tmp_path, capsys):
    path = write_experiment(tmp_path)
    assert main(["run", str(path), "--out", str(tmp_path / "run")]) == 0
    capsys.readouterr()
    real = {"workload": {"kind": "environment"}}  # nobody knows its lengths before
    assert "give those of an earlier run by --history RUN" in plan(**real)[2]
    status, out, _ = plan("--history", tmp_path / "run", **real)
    assert status == 0
    assert "4 trajectories a step of" in out


@pytest.mark.parametrize(
    ("argv", "changes", "said"),
    [
        ((), {"train_gpus": 0}, "error: train_gpus: 0 trains nothing, so there is nothing to share"),
        (("--gpus", 11), {}, "error: 11 GPUs do not fill whole nodes of 8"),
        (("--gpus", 1), {}, "error: no plan for 1 GPUs"),
        (("--gpus", 8 * 10**9), {}, "error: cluster: 8,000,000,000 GPUs exceed the planner's limit"),
        (("--json", "nowhere/plan.json"), {}, "error: nowhere/plan.json: cannot be written (there is no"),
        (("--json", "."), {}, "error: an empty file name"),
        (("--gpus", 0), {}, "error: --gpus 0: a plan needs GPUs"),
        (
            ("--set", "global_resource_planner.runtime_drift_threshold=-1"),
            {},
            "error: --set global_resource_planner.runtime_drift_threshold: "
            "global_resource_planner.runtime_drift_threshold must not be negative, got -1.0",
        ),
        (("--history", "nowhere"), {}, "error: nowhere"),
        ((), {"workload": {"kind": "environment"}}, "error: "),
    ],
)
def test_what_cannot_be_planned_is_one_line(plan, argv, changes, said):
    status, out, err = plan(*argv, **changes)
    assert (status, out) == (2, "")
    assert err.startswith(said)
    assert err.count("\n") == 1


def test_a_setting_that_does_not_count_is_said_so(plan):
    _, _, err = plan(
        "--set", "global_resource_planner={initial_allocation_strategy: grp, fixed_train_gpus: 4}"
    )
    assert "note: global_resource_planner.fixed_train_gpus (4) does not count where" in err


def test_a_plan_is_simulated_unasked_unless_the_job_is_too_large(plan, monkeypatch):
    assert "simulated s" in plan()[1]
    assert "simulated s" not in plan("--simulate", 0)[1]
    monkeypatch.setattr("sim.cli.simulated_plans._TURN_BUDGET", 10)
    _, out, err = plan()
    assert "simulated s" not in out
    assert "too large to simulate its plans unasked" in err
