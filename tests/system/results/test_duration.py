"""How long a job takes: the estimate, and what every command says of it."""

import json
import re
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
import yaml

import sim
from libra.core.errors import UserError

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

JOB = {
    "name": "long",
    "hardware_config": "H200",
    "model_arch_config": "Qwen3-1.7B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "workload": {"kind": "preset", "preset": "dapo_math", "length_scale": 0.05},
    "total_steps": 120,
    "batch_size": 16,
    "n_samples": 2,
    "max_head_offpolicyness": 1,
    "colocate": False,
    "train_gpus": 2,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}]},
}
DROPS = {"max_head_offpolicyness": 2, "policies.training.on_stale": "drop"}
FAR_AHEAD = {"max_head_offpolicyness": 8, "total_steps": 3, "policies.admission.beyond_last_step": True}


def words(result):
    return " ".join(str(result).split())


def summary(job=JOB, **options):
    return sim.run(job, record="summary", **options).summary


def libra(folder, *arguments, job=JOB):
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    command = [sys.executable, "-m", "libra", arguments[0], "job.yaml", *arguments[1:]]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


def table(tmp_path, lengths):
    rows = {"prompt_id": np.arange(len(lengths)) // 2, "prompt_tokens": 50, "output_tokens": lengths}
    pd.DataFrame(rows).to_csv(tmp_path / "last_week.csv", index=False)
    return {"kind": "turns", "path": str(tmp_path / "last_week.csv")}


@pytest.mark.parametrize(
    "changes", [{}, DROPS, {"max_head_offpolicyness": 0}], ids=["waits", "drops", "on-policy"]
)
def test_an_estimate_has_the_whole_job_s_figures_from_a_part_of_its_steps(changes):
    wholes, founds = (
        pd.DataFrame([summary(JOB | changes, seed=seed, estimate=each) for seed in range(4)])
        for each in (False, True)
    )
    assert wholes.job_hours.between(founds.job_hours_low, founds.job_hours_high).sum() >= 3
    assert founds.num_train_steps.max() <= 56
    whole, found = wholes.mean(), founds.mean()
    assert (whole["is_estimate"], found["is_estimate"]) == (0, 1)
    assert whole["job_hours"] == pytest.approx(whole["makespan_s"] / 3600)
    for name in ("job_gpu_hours", "step_s", "trained_tokens_per_s", "trained_length_mean"):
        assert found[name] == pytest.approx(whole[name], rel=0.05)
    parts = ("step_rollout_wait_s", "step_publish_s", "step_resize_s", "step_train_s")
    assert sum(found[name] for name in parts) == pytest.approx(found["step_s"])


def test_an_estimate_counts_the_evaluations():
    workload = {"kind": "environment", "environment": {"kind": "cipher"}, "simulated": JOB["workload"]}
    evaluation = {"enabled": True, "max_tasks": 64, "n_samples": 8, "interval_steps": 8}
    executor = {"sampling": {"max_new_tokens": 2048}, "evaluation": evaluation}
    job = JOB | {"workload": workload, "executor": executor, "total_steps": 160}
    whole, found = summary(job), summary(job, estimate=True)
    assert whole["evaluation_s"] > 0.05 * whole["makespan_s"]
    assert whole["job_hours"] == (whole["makespan_s"] + whole["evaluation_outside_s"]) / 3600
    assert (found["is_estimate"], found["job_hours"]) == (1, pytest.approx(whole["job_hours"], rel=0.05))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"total_steps": 20}, "it is short"),
        ({"sim.faults.straggler": {"fraction": 0.5, "slowdown": 2}}, "it has faults"),
        ({"workload.drift": {"tool_latency_factor": 2}}, "its lengths drift"),
        (
            {"workload.num_prompts": 64, "heterogeneous_rollout.scheduling.scheduler_type": "cmlfq_cost"},
            "its prompts return",
        ),
    ],
)
def test_a_job_that_its_first_steps_cannot_stand_for_is_simulated_whole(changes, reason):
    job = JOB | {"total_steps": 40} | changes
    found = sim.run(job, record="summary", estimate=True)
    assert (found.summary["is_estimate"], found.summary["job_hours"]) == (0, summary(job)["job_hours"])
    assert f"simulated whole, because {reason}" in words(found)


def test_a_table_whose_lengths_grow_is_simulated_whole(tmp_path):
    job = JOB | {"workload": table(tmp_path, 100 + np.arange(640)), "total_steps": 40}
    assert "simulated whole, because its lengths drift" in words(sim.run(job, estimate=True))


def test_no_estimate_reaches_beyond_the_job_s_last_epoch(tmp_path):
    job = JOB | {"workload": table(tmp_path, np.full(320, 100)) | {"num_epochs": 2}, "total_steps": 1000}
    found = summary(job, estimate=True)
    assert (found["is_estimate"], found["num_train_steps"]) == (0, 40)


def test_a_job_that_never_settles_gets_no_estimate(tmp_path, monkeypatch):
    monkeypatch.setattr("sim.runner.estimating._MOST_STEPS", 40)
    lengths = np.append(np.full(1999, 5), 30_000)  # One sample outlasts the steps.
    limits = {"max_head_offpolicyness": 1000, "max_batches_ahead": 2, "total_steps": 5000, "batch_size": 512}
    job = JOB | limits | {"workload": table(tmp_path, lengths)}
    with pytest.raises(
        UserError, match="no estimate: the job has not settled after 40 steps, because samples stay"
    ):
        sim.run(job, estimate=True)


def test_a_long_job_with_a_small_table_gets_all_its_hours(tmp_path):
    job = JOB | {"workload": table(tmp_path, np.random.default_rng(0).integers(50, 400, 64))}
    text = words(sim.run(job))
    assert text.startswith("120 train steps take")
    epochs = summary(job, set={"workload.num_epochs": 30})
    assert float(re.search(r"([\d.]+) GPU-hours", text)[1]) == pytest.approx(
        epochs["job_gpu_hours"], rel=0.02
    )


def test_an_estimate_is_marked_where_it_is_shown_stored_and_compared(tmp_path):
    found, short = sim.run(JOB, estimate=True, out=tmp_path / "run"), sim.run(JOB, set={"total_steps": 3})
    assert re.match(r"120 train steps take .* \(estimated from \d+ steps; 95 %: ", words(found))
    assert "estimated from" in found.table()
    assert found.manifest["exit_reason"] == "estimated"
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["is_estimate"] == 1
    compared = words(sim.compare({"short": short, "long": found}))
    assert "long is an estimate" in compared
    assert "no comparison of speed" in compared
    replay = [sys.executable, "-m", "libra", "replay", str(tmp_path / "run")]
    assert subprocess.run(replay, capture_output=True).returncode == 0


def test_a_run_shows_its_estimate_on_the_way_and_its_result_before_the_hint(tmp_path):
    done = libra(tmp_path, "run")
    assert re.search(r"progress: 120 train steps take .*estimated from.*; --estimate stops here", done.stderr)
    lines = done.stdout.splitlines()
    assert re.fullmatch(r"120 train steps take [\d.]+ minutes and [\d.]+ GPU-hours", lines[0])
    assert lines[-1].startswith("bottleneck: ")


def test_a_short_run_says_that_it_trained_on_shorter_samples():
    text = words(sim.run(JOB | FAR_AHEAD))
    assert re.search(r"trained samples have \d+ tokens on average, \d\d % shorter than the \d+ offered", text)


def test_a_short_sweep_marks_an_arm_that_trained_on_shorter_samples():
    axes = {"sweep.cost_range": "never", "sweep.axes": {"max_batches_ahead": [0, 8]}}
    sweep = sim.sweep(JOB | FAR_AHEAD, seeds=3, metric="step_s", set=axes, jobs=1)
    assert "max_batches_ahead=8 trains on other data" in words(sweep)


def test_a_sweep_of_a_real_job_names_the_table_that_it_played(tmp_path):
    settings = {"workload.simulated": table(tmp_path, 300 + np.arange(128)), "total_steps": 1}
    assert "workload last_week.csv" in words(sim.sweep("coding_agent", set=settings, seeds=1, jobs=1))


def test_a_sweep_keeps_estimates_apart_from_whole_runs(tmp_path):
    options = {"seeds": 1, "jobs": 1, "out": tmp_path, "record": "summary"}
    estimated = sim.sweep(JOB, estimate=True, **options)
    assert "[tokens/s], estimated" in words(estimated)
    assert sim.sweep(JOB, **options).frame["num_train_steps"].tolist() == [120]


@pytest.mark.usefixtures("unexplained")
def test_a_search_gives_a_dropping_job_the_hours_of_a_whole_run(tmp_path):
    options = {"candidates": 1, "steps": 4, "choices": False, "static": True, "jobs": 1, "out": tmp_path}
    found = sim.search(JOB | DROPS, keep=["colocate", "concurrency"], **options)
    assert found.choices.loc["as given", "gpu_hours"] == pytest.approx(
        summary(JOB | DROPS)["job_gpu_hours"], rel=0.06
    )
    assert "estimated from" in words(found)


def test_a_pair_of_setups_has_one_gain_and_one_margin_in_every_command(tmp_path):
    job = JOB | {"train_gpus": 3, "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 1}]}}
    job["workload"] = JOB["workload"] | {"length_scale": 0.2}
    libra(tmp_path, "plan", "--json", "plan.json", job=job)
    plan = json.loads((tmp_path / "plan.json").read_text())
    options = {
        "candidates": 4,
        "steps": 4,
        "choices": False,
        "static": True,
        "jobs": 1,
        "out": tmp_path / "search",
    }
    search = sim.search(job, keep=["colocate", "concurrency"], **options).choices.loc["winner"]
    given, *others = sim.advise(tmp_path / "job.yaml", max_staleness=0).options
    split = next(each for each in others if each.staleness == 1)
    reported = {
        "plan": (
            plan["settings"],
            *(plan["against_configured"][key] for key in ("gain_percent", "margin_percent")),
        ),
        "search": (
            yaml.safe_load((tmp_path / "search" / "best.yaml").read_text()),
            search["gain_percent"],
            search["margin_percent"],
        ),
        "advise": (
            {key: yaml.safe_load(value) for key, _, value in (each.partition("=") for each in split.changes)},
            100 * (given.step_s / split.step_s - 1),
            split.margin_percent,
        ),
    }
    arms = {"given": {}} | {name: settings for name, (settings, _, _) in reported.items()}
    block = {"axes": {"setup": arms}, "baseline": {"setup": "given"}, "cost_range": "never"}
    sweep = sim.sweep(job, seeds=1, set={"sweep": block}, estimate=True, jobs=1, record="summary")
    for row in sweep.differences():
        _, gain_percent, margin_percent = reported[row.point]
        assert row.low_percent < gain_percent < row.high_percent
        assert row.margin_percent == margin_percent > 0


def test_a_short_job_has_an_interval_if_it_has_the_steps_for_one():
    few, enough = (summary(JOB | {"total_steps": steps}, estimate=True) for steps in (8, 24))
    assert (few["is_estimate"], enough["is_estimate"], np.isnan(few["job_hours_high"])) == (0, 0, True)
    assert enough["job_hours_low"] < enough["job_hours"] < enough["job_hours_high"]


def test_a_job_that_ends_before_its_estimate_has_an_interval_for_other_seeds(monkeypatch):
    monkeypatch.setattr("sim.runner.estimating._NARROW", 0.0)
    found, *others = (summary(JOB | {"total_steps": 60}, seed=seed, estimate=True) for seed in range(4))
    assert (found["is_estimate"], found["num_train_steps"]) == (0, 60)
    assert found["job_hours_high"] < 1.2 * found["job_hours"]
    assert all(found["job_hours_low"] < each["job_hours"] < found["job_hours_high"] for each in others)
