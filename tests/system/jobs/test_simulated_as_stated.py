"""A simulation obeys the job's limit on prompts and the router that it is given, and a comparison states its job."""

import pandas as pd
import pytest

import sim
from libra.record.reader import Run
from libra.system.attempts import attempts_of
from tests.support import fake_run, slotted
from tests.system.tiny import write_experiment

ROUTER = "heterogeneous_rollout.scheduling"
ROUND_ROBIN = {ROUTER: {"scheduler_type": "round_robin", "max_queue_length": 7}}


@pytest.mark.parametrize("max_prompts", [3, 5])
def test_the_simulator_and_the_executor_end_after_the_same_prompts(tmp_path, max_prompts):
    fake_run.run_fake(tmp_path, "total_steps=9", f"workload.max_prompts={max_prompts}")
    record = Run.open(attempts_of(tmp_path / "run")[-1])
    sizes = {key: record.config[key] for key in ("batch_size", "n_samples", "total_steps")}
    job = slotted.job({"kind": "gsm8k"}, {"kind": "preset", "preset": "polytrace_math"})
    simulated = slotted.run(job | sizes, **{"workload.max_prompts": max_prompts})
    assert simulated.trajectories.group_id.nunique() == max_prompts
    for metric in ("num_trajectories", "num_train_steps"):
        assert simulated.summary[metric] == record.summary[metric]
    assert "the prompts ran out" in "".join(simulated.warnings)


def test_the_limit_on_prompts_holds_across_chunks_of_the_workload():
    job = slotted.job({"kind": "gsm8k"}, {"kind": "preset", "preset": "polytrace_search", "num_prompts": 4})
    run = slotted.run(job, **{"workload.simulated.num_epochs": 9, "workload.max_prompts": 10})
    assert run.trajectories.group_id.nunique() == 10


def router_of(run):
    return run.manifest["config"]["heterogeneous_rollout"]["scheduling"]


def test_load_balance_replaces_round_robin_and_keeps_the_other_settings(tmp_path):
    router = router_of(sim.run(write_experiment(tmp_path, ROUND_ROBIN), "load_balance"))
    assert (router["load_balance_strategy"], router["max_queue_length"]) == ("least_connections", 7)


def test_a_router_keeps_the_strategy_that_the_job_sets(tmp_path):
    job = write_experiment(tmp_path, {f"{ROUTER}.load_balance_strategy": "round_robin"})
    assert router_of(sim.run(job, "load_balance"))["load_balance_strategy"] == "round_robin"


def test_a_sweep_obeys_the_name_too(tmp_path):
    run = sim.sweep(
        write_experiment(tmp_path, ROUND_ROBIN), ["load_balance"], seeds=1, out=tmp_path / "out"
    ).run()
    assert router_of(run)["load_balance_strategy"] == "least_connections"


def test_a_printed_comparison_states_its_job_and_marks_what_libra_chose():
    rows = [
        {"step": n // 72, "prompt_id": n // 8, "prompt_tokens": 50, "output_tokens": 20 + n}
        for n in range(144)
    ]
    job = {"hardware_config": "H100", "cluster.gpus_per_node": 2, "model_arch_config": "Qwen3-0.6B"}
    job |= {"workload": pd.DataFrame(rows)}
    comparison = sim.compare({"a": sim.run(job), "b": sim.run(job, "round_robin")})
    assert "job: batch 72*, groups of 8*, staleness bound 0*" in str(comparison)
    assert "job: batch 72*" in comparison._repr_html_()
