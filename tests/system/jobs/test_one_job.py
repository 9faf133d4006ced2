"""An experiment means one job in every command, and every result says which."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

import sim
from executor.cli.main import main as executor_main
from libra.core.errors import ResultWarning, UserError
from libra.job import placing
from sim.cli.main import main

ROOT = Path(__file__).resolve().parents[3]
CLUSTER = {
    "hardware_config": "H100",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "model_arch_config": "Qwen3-0.6B",
}
PLACED = {"train_gpus": 2, "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}]}}
PHI_3_MEDIUM = {
    "name": "Phi-3-medium",
    "architectures": ["Phi3ForCausalLM"],
    "model_type": "phi3",
    "hidden_size": 5120,
    "intermediate_size": 17920,
    "num_hidden_layers": 40,
    "num_attention_heads": 40,
    "num_key_value_heads": 10,
    "vocab_size": 32064,
}


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    """Eight steps of three prompts with eight rollouts each, in the current folder."""
    monkeypatch.chdir(tmp_path)
    rows = [f"{s},{s * 3 + p},50,{40 + 90 * i + 7 * p}" for s in range(8) for p in range(3) for i in range(8)]
    Path("rollouts.csv").write_text("\n".join(["step,prompt_id,prompt_tokens,output_tokens", *rows]) + "\n")


def written(experiment, name="job.yaml"):
    Path(name).write_text(yaml.safe_dump(experiment))
    return name


def trained(run):
    """The batch, the group size and the largest staleness, as the record's tables have them."""
    steps = run.train_steps
    batch = int(steps["num_trajectories"].max())
    return batch, batch // int(steps["num_groups"].max()), int(steps["staleness_max"].max())


@pytest.mark.parametrize("workload", ["rollouts.csv", {"kind": "turns", "path": "rollouts.csv"}])
@pytest.mark.usefixtures("unexplained")
def test_a_search_and_a_sweep_train_the_tables_batches_on_policy_in_both_forms(workload):
    job = CLUSTER | PLACED | {"workload": workload}
    found = sim.search(job, out="search", candidates=1, seeds=1, choices=False, static=True)
    assert trained(sim.run(found.job)) == (24, 8, 0)
    assert trained(sim.sweep(job, ["least_connections"], seeds=1).run()) == (24, 8, 0)


def test_the_four_keys_run_all_of_the_table_on_the_planners_setup_and_say_so(capsys):
    name = written(CLUSTER | {"workload": "rollouts.csv"})
    assert main(["run", name, "--no-hint", "--details", "--out", "run"]) == 0
    said = capsys.readouterr()
    assert "8 train steps take" in said.out
    assert "note: chose 4 x H100; engines" in said.err
    (line,) = [each for each in said.out.splitlines() if each.startswith("job: ")]
    assert line.startswith("job: batch 24*, groups of 8*, staleness bound 0*, 24* in flight; ")
    assert line.endswith("* (* chosen by Libra)")
    assert "simulated only: no model to train" in said.out
    for words in (["plan", "--simulate", "0", name], ["sweep", name, "--out", "sweep"], ["check", name]):
        assert main(words) == 0
        assert line in "".join(capsys.readouterr()), words
    assert line.partition(" (*")[0] in Path("sweep/report.html").read_text()


def test_values_that_the_user_gave_are_not_marked():
    sizes = {"batch_size": 24, "n_samples": 8, "max_head_offpolicyness": 1, "max_concurrent_rollouts": 48}
    run = sim.run(CLUSTER | PLACED | sizes | {"workload": "rollouts.csv", "total_steps": 2}, record="summary")
    line = "job: batch 24, groups of 8, staleness bound 1, 48 in flight; 2 x TP 1 and 2 training GPUs"
    assert run.job_summary.splitlines()[0] == line
    assert line in run.table()


def test_check_gives_each_value_with_its_origin():
    name = written(CLUSTER | {"workload": "rollouts.csv", "executor": {"weight_sync": {"mode": "direct"}}})
    values = sim.check(name, set={"n_samples": 4}).values
    assert tuple(values.loc["n_samples"]) == (4, "set=")
    assert tuple(values.loc["batch_size"]) == (24, "chosen from the table")
    assert tuple(values.loc["sync_interval"]) == (1, "default")
    assert tuple(values.loc["executor.sampling.max_new_tokens"]) == (1024, "default")
    assert values.loc["train_gpus", "origin"] == "planned"
    assert values.loc["hardware_config", "origin"].startswith("job.yaml:")


@pytest.mark.parametrize(
    ("sizes", "said"),
    [
        ({"batch_size": 48}, "batch_size is 48, but the table's steps have 24 rollouts"),
        ({"n_samples": 4}, "n_samples is 4, but the table's groups have 8"),
    ],
)
def test_a_value_that_the_table_contradicts_is_a_warning_in_the_result(sizes, said):
    with pytest.warns(ResultWarning, match=said):
        sweep = sim.sweep(
            CLUSTER | PLACED | sizes | {"workload": "rollouts.csv"}, ["least_connections"], seeds=1
        )
    assert said in " ".join(str(sweep).split())


def test_a_record_gives_its_sizes_like_a_table():
    sim.run(CLUSTER | PLACED | {"workload": "rollouts.csv"}, out="first")
    for workload in ("first", {"kind": "run", "path": "first"}):
        assert trained(sim.run(CLUSTER | PLACED | {"workload": workload})) == (24, 8, 0)


def test_seeds_and_routers_share_the_planners_setup_and_other_arms_get_a_warning():
    job = CLUSTER | {"workload": {"kind": "preset", "preset": "polytrace_math"}, "total_steps": 1}
    job |= {"batch_size": 16, "max_concurrent_rollouts": 16}
    same = sim.sweep(job, ["least_connections", "cmlfq_cost"], seeds=2, record="summary")
    assert " or " not in same.job_summary
    with pytest.warns(ResultWarning) as caught:
        sim.sweep(job | {"sweep": {"axes": {"colocate": [True, False]}}}, record="summary")
    assert any("different placements" in str(each.message) for each in caught)


def test_a_sweep_of_routers_warns_if_the_planner_chose_a_single_replica():
    job = CLUSTER | {"cluster": {"gpus_per_node": 1}, "workload": "rollouts.csv", "total_steps": 1}
    with pytest.warns(ResultWarning) as caught:
        sim.sweep(job, ["least_connections", "round_robin"], seeds=1, record="summary")
    assert any("leaves a router no choice" in str(each.message) for each in caught)


@pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")
@pytest.mark.parametrize("job", sorted(ROOT.glob("configs/*cmlfq*.yaml")), ids=lambda path: path.stem)
def test_python_simulates_the_manuals_jobs_and_a_cells_file_can_be_trained(job):
    small = {"total_steps": 1, "batch_size": 16, "max_concurrent_rollouts": 16}
    assert sim.run(job, set=small, record="summary").summary["num_train_steps"] == 1
    sweep = sim.sweep(job, ["least_connections"], set=small, seeds=1, record="summary", out="sweep")
    cell = yaml.safe_load(sweep.job_file("least_connections").read_text())
    assert cell["workload"]["kind"] == "environment"


def test_the_simulator_quotes_the_exported_limit_of_a_turn(monkeypatch, capsys):
    for name, value in {"MODEL_PATH": "Qwen/Qwen3-14B", "MAX_NEW_TOKENS": "128"}.items():
        monkeypatch.setenv(name, value)
    small = ["--set", "total_steps=1", "--set", "batch_size=16", "--no-hint", "--record", "summary"]
    assert main(["run", str(ROOT / "configs/r2e_gym_cmlfq_qwen3_30b_a3b.yaml"), *small]) == 0
    assert "the real job's limits (max_turn_tokens=128," in capsys.readouterr().err


def test_the_list_of_policies_names_every_router_that_a_sweep_accepts(capsys):
    assert main(["list", "policies"]) == 0
    listed = capsys.readouterr().out
    assert all(
        f"routing: {name} " in listed for name in ("least_connections", "round_robin", "weighted_by_tp")
    )


@pytest.mark.parametrize("model", ["Qwen3-8B", "Qwen2.5-7B"])
def test_a_job_with_cmlfq_and_no_replicas_is_planned_with_a_replica_for_each_bucket(model):
    job = {
        "hardware_config": "H100",
        "model_arch_config": model,
        "cluster": {"num_nodes": 3, "gpus_per_node": 8},
    }
    job |= {"batch_size": 128, "n_samples": 8, "max_concurrent_rollouts": 256}
    job |= {"heterogeneous_rollout": {"max_model_len": 16384, "scheduling": {"scheduler_type": "cmlfq"}}}
    job |= {"workload": {"kind": "preset", "preset": "polytrace_search", "max_context_tokens": 16384}}
    assert main(["plan", "--simulate", "0", written(job), "--write", "planned.yaml"]) == 0
    job["heterogeneous_rollout"]["scheduling"]["cmlfq_buckets_follow_plan"] = False
    assert main(["plan", "--simulate", "0", written(job), "--write", "planned.yaml"]) == 0
    assert len(sim.check("planned.yaml").values.loc["heterogeneous_rollout.instances", "value"]) > 1


@pytest.mark.usefixtures("unexplained")
def test_a_search_offers_only_tp_sizes_that_vllm_can_start_and_a_given_one_is_marked():
    job = CLUSTER | {
        "cluster": {"gpus_per_node": 8},
        "model_arch_config": PHI_3_MEDIUM,
        "workload": "rollouts.csv",
    }
    found = sim.search(job, out="search", candidates=6, seeds=1, choices=False, steps=2)
    assert {
        each["tp"] for row in found.ranking["settings"] for each in row["heterogeneous_rollout.instances"]
    } <= {1, 2}
    given = {"colocate": True, "train_gpus": 8, "heterogeneous_rollout.instances": [{"tp": 4, "count": 2}]}
    (warning,) = sim.check(job | given).warnings
    assert "tp 4 is incompatible with the 10 KV heads" in warning


def test_a_winner_with_host_sync_comes_with_a_setup_that_the_executor_accepts(capsys):
    job = CLUSTER | {"workload": "rollouts.csv", "cost.sync.mode": "host"}
    found = sim.search(job, out="search", candidates=2, seeds=1, choices=False, steps=2)
    assert found.winner.endswith("host sync")
    assert "the best that the executor can train is trainable.yaml" in " ".join(str(found).split())
    real = ["--set", "executor.model_path=Qwen/Qwen3-0.6B", "--set", "executor.playback=true"]
    assert executor_main(["check", "search/trainable.yaml", "--plan-only", *real]) == 0
    assert "weight sync  direct" in capsys.readouterr().out


def test_a_benchmark_on_a_job_has_the_best_static_setup_and_prints_throughputs():
    job = CLUSTER | {"name": "mine", "workload": "rollouts.csv", "total_steps": 2}
    found = sim.search(job, out="search", static=True, seeds=1, choices=False)
    result = sim.benchmark(experiment=job, references=[], seeds=1, out="benchmark")
    winner = found.ranking["settings"].iloc[0]
    cells = Path("benchmark").glob("job-mine/*/references/sync/cells/*/manifest.json")
    tried = [json.loads(each.read_text())["config"] for each in cells]
    assert any(
        each["heterogeneous_rollout"]["instances"] == winner["heterogeneous_rollout.instances"]
        and (each["train_gpus"], each["trainer"]["train_tp_size"])
        == (winner["train_gpus"], winner["trainer.train_tp_size"])
        for each in tried
    )
    fastest = result.frame["trained_tokens_per_s"].max()
    assert f"with {fastest:,.0f} tokens/s" in repr(result)


@pytest.mark.parametrize(
    ("assignment", "said"),
    [
        (
            "executor.engines.transport=Stock",
            "executor.engines.transport: input should be 'batched' or 'stock'",
        ),
        ("executor.sampling.top_p=2", "executor.sampling.top_p must lie in (0, 1]"),
        ("slurm.partitoin=gpu", "slurm.partitoin: unknown key; did you mean partition?"),
        ("batch_size=20", "(Libra chose n_samples=8 for the table; set what differs in your job)"),
    ],
)
def test_every_command_refuses_a_wrong_value_with_the_same_line(assignment, said, refused, capsys):
    real = {"workload": "rollouts.csv", "executor": {"model_path": "Qwen/Qwen3-0.6B", "playback": True}}
    name = written(CLUSTER | real)
    (line,) = {
        refused(verb, name, "--set", assignment) for verb in ("run", "sweep", "search", "plan", "check")
    }
    assert said in line
    assert assignment.partition("=")[0] in line
    assert executor_main(["check", name, "--plan-only", "--set", assignment]) == 2
    assert capsys.readouterr().err == f"error: {line}\n"


def test_a_job_that_fits_nowhere_is_not_told_to_change_a_tp_size_that_it_never_set():
    job = CLUSTER | {
        "model_arch_config": "Qwen3-32B",
        "cluster": {"gpus_per_node": 2},
        "workload": "rollouts.csv",
    }
    with pytest.raises(
        UserError, match=r"no placement fits on 2 GPUs.*the job would fit on \d+ such GPUs"
    ) as error:
        sim.run(job)
    assert "larger tp" not in str(error.value)


def test_a_sweep_plans_its_setup_again_only_when_libra_has_changed(monkeypatch):
    job = CLUSTER | {"workload": "rollouts.csv", "total_steps": 1}
    first = sim.sweep(job, ["least_connections"], seeds=1, out="sweep", record="summary")
    other = {"train_gpus": 1, "heterogeneous_rollout.instances": [{"tp": 1, "count": 1}]}
    monkeypatch.setattr(placing, "_best_placement", lambda spec: other)
    assert sim.check(job).job_summary != first.job_summary
    assert (
        sim.sweep(job, ["least_connections"], seeds=1, out="sweep", record="summary").job_summary
        == first.job_summary
    )
    monkeypatch.setattr("sim.runner.provenance.package_versions", dict)
    upgraded = sim.sweep(job, ["least_connections"], seeds=1, out="sweep", record="summary")
    assert upgraded.run().record.config["train_gpus"] == 1 != first.run().record.config["train_gpus"]


def test_no_gate_of_make_bench_counts_the_drivers_calls_which_move_with_load():
    quiet = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS"))}
    done = subprocess.run(
        ["make", "-n", "bench"], cwd=ROOT, env=quiet, capture_output=True, text=True, check=True
    )
    assert "benchmarks.speed.planner" in done.stdout
    assert "driver" not in done.stdout


def test_a_folder_that_git_left_behind_hides_no_moved_package_and_fails_no_test_of_the_layout(tmp_path):
    for part in ("libra", "sim", "executor", "benchmarks", "tools", "tests"):
        shutil.copytree(ROOT / part, tmp_path / part, ignore=shutil.ignore_patterns("*.xz", "__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "sim/engine/__pycache__").mkdir(parents=True)
    (tmp_path / "sim/engine/__pycache__/skip.cpython-311.pyc").touch()
    chosen = ["-k", "entries or private_part or modules_along", "tests/unit/test_public_api.py"]
    command = [sys.executable, "-m", "pytest", "-p", "no:nbmake", *chosen]
    done = subprocess.run(
        command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout
