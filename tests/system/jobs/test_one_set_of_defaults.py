"""Each default is the right one, whichever other keys a job has."""

import json
import re
from pathlib import Path

import pytest

import sim
from executor.cli.main import main as executor_main
from executor.cli.resuming import check_folder
from libra.config.document import mapping_document
from libra.core.errors import UserError
from libra.job.resolve import REAL_RUN, resolve
from sim.backend.config import SimConfig
from tests.support.fake_run import plan_with
from tests.support.scripted import repair_task, write_rows

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

TABLE = str(Path(__file__).resolve().parents[3] / "examples/tutorial/rollouts.csv")
H100 = {"hardware_config": "H100", "cluster": {"num_nodes": 1, "gpus_per_node": 8}}
MATH = {"kind": "preset", "preset": "polytrace_math"}
SIMULATED = H100 | {"model_arch_config": "Qwen3-8B", "workload": MATH}
COLOCATED = {"train_gpus": 8, "heterogeneous_rollout.instances": [{"tp": 2, "count": 4}]}
SPLIT = {"train_gpus": 4, "heterogeneous_rollout.instances": [{"tp": 2, "count": 2}]}


def real(task, model="Qwen/Qwen3-8B", **workload):
    return H100 | {
        "executor.model_path": model,
        "workload": {"kind": "environment", "environment": task, **workload},
    }


def job_of(settings):
    return resolve(mapping_document(settings), {"sim": SimConfig})


def test_one_refusal_names_the_missing_model_gpu_and_cluster():
    with pytest.raises(UserError) as refusal:
        sim.run({"workload": MATH})
    assert re.findall(r"(\w+): is required", str(refusal.value)) == [
        "model_arch_config",
        "hardware_config",
        "cluster",
    ]


def test_another_model_than_the_trained_one_is_refused():
    job = real({"kind": "dapo_math"}, "Qwen/Qwen3-32B") | COLOCATED
    assert job_of(job).experiment.model.name == "Qwen3-32B"
    with pytest.raises(
        UserError, match=r"Qwen3-8B, but executor.model_path is another model; .* set it to Qwen3-32B"
    ):
        job_of(job | {"model_arch_config": "Qwen3-8B"})


@pytest.mark.parametrize("limit", [{}, {"max_concurrent_rollouts": 512}])
def test_nothing_holds_back_a_batch(limit):
    job = SIMULATED | limit | {"batch_size": 512, "n_samples": 8, "total_steps": 1}
    job |= {
        "workload": MATH | {"max_new_tokens": 256},
        "train_gpus": 4,
        "heterogeneous_rollout.instances": [{"tp": 4}],
    }
    lifted = {"max_concurrent_rollouts": 9999, "heterogeneous_rollout.scheduling.max_queue_length": 9999}
    default, free = (sim.run(job, set=each, record="summary").summary["makespan_s"] for each in ({}, lifted))
    assert default == free


@pytest.mark.parametrize("router", ["cmlfq", "length_aware", "la_mlfq", "id_turn", "srpt", "load_balance"])
def test_no_router_holds_back_a_trajectory_by_default(router):
    replicas = [{"tp": 4}, {"tp": 2}, {"tp": 1, "count": 2}]
    job = SIMULATED | {"train_gpus": 8, "heterogeneous_rollout.instances": replicas, "batch_size": 2048}
    config = (
        job_of(job | {"heterogeneous_rollout.scheduling.scheduler_type": router}).policies["routing"].config
    )
    assert 4 * config.max_queue_length >= 2048


def test_the_default_trainer_and_sync_are_the_executors():
    job = H100 | {"model_arch_config": "Qwen3-8B", "workload": TABLE} | COLOCATED
    default, named = job_of(job), job_of(job | {"cost.profile": "libra"})
    assert default.tree() == named.tree()
    assert (default.experiment.trainer.implementation, default.experiment.cost.sync.mode) == (
        "libra",
        "direct",
    )
    assert sim.check(job).simulated_only == ["no model to train"]


@pytest.mark.parametrize("placement", [SPLIT, {}])
def test_a_hint_takes_the_time_that_it_promises(placement):
    job = H100 | {
        "model_arch_config": "Qwen3-8B",
        "workload": TABLE,
        "batch_size": 64,
        "total_steps": 8,
        "colocate": False,
    }
    hint = sim.run(job | placement).bottleneck
    assert "max_head_offpolicyness" in hint.settings
    promised = float(re.search(r"simulated: ([\d.]+) minutes instead", str(hint))[1])
    taken_s = sim.run(job | placement, set=dict(hint.settings)).summary["makespan_s"]
    assert taken_s == pytest.approx(60 * promised, rel=0.005)


@pytest.mark.parametrize("blocks", [{"sim": SimConfig}, REAL_RUN])
@pytest.mark.parametrize("placement", [SPLIT, COLOCATED, {"colocate": False}])
def test_a_placement_changes_nothing_that_is_learned(placement, blocks):
    def learned(settings):
        job = resolve(mapping_document(settings), blocks)
        experiment = job.experiment
        limits = experiment.heterogeneous_rollout.max_model_len, job.executor.sampling.max_new_tokens
        return experiment.max_head_offpolicyness, experiment.max_concurrent_rollouts, *limits

    job = real({"kind": "dapo_math"}, "Qwen/Qwen3-4B") | {"batch_size": 512, "n_samples": 8}
    assert learned(job | placement) == (0, 512, 34_816, 32_768)


@pytest.mark.parametrize(
    ("settings", "bound", "in_flight"),
    [
        ({"sync_interval": 3}, 2, 96),
        ({"max_batches_ahead": 1.5}, 2, 80),
        ({"policies.admission.kind": "over_provision"}, 1, 128),
    ],
)
def test_the_bound_is_the_lowest_that_the_other_keys_permit(settings, bound, in_flight):
    experiment = job_of(SIMULATED | SPLIT | settings).experiment
    assert (experiment.max_head_offpolicyness, experiment.max_concurrent_rollouts) == (bound, in_flight)


def test_a_varied_job_is_derived_again():
    job = job_of(SIMULATED | SPLIT)
    varied = job.vary({"max_head_offpolicyness": 3})
    assert varied.tree() == job_of(SIMULATED | SPLIT | {"max_head_offpolicyness": 3}).tree()
    assert (job.experiment.max_concurrent_rollouts, varied.experiment.max_concurrent_rollouts) == (32, 128)


@pytest.mark.parametrize(
    ("task", "model", "more", "tokens"),
    [
        ("gsm8k", "Qwen/Qwen3-8B", {}, 32_768),
        ("gsm8k", "Qwen/Qwen3-8B", {"executor.chat_template_kwargs": {"enable_thinking": False}}, 1024),
        ("gsm8k", "Qwen/Qwen3-8B", {"heterogeneous_rollout.max_model_len": 8192}, 6144),
        ("gsm8k", "Qwen/Qwen2.5-7B", {}, 1024),
        ("dapo_math", "Qwen/Qwen2.5-7B", {}, 20_480),
        ("r2e_gym", "Qwen/Qwen3-8B", {}, 8192),
    ],
)
def test_the_limit_on_new_tokens_follows_the_task_and_the_model(task, model, more, tokens):
    assert job_of(real({"kind": task}, model) | COLOCATED | more).executor.sampling.max_new_tokens == tokens


def test_a_simulated_table_is_played_whole_and_with_its_own_sizes():
    job = real({"kind": "gsm8k"}, "Qwen/Qwen2.5-7B", simulated=TABLE) | COLOCATED
    table = H100 | {"model_arch_config": "Qwen2.5-7B", "workload": TABLE} | COLOCATED
    tokens = [sim.run(each, record="summary").summary["output_tokens"] for each in (job, table)]
    assert tokens[0] == tokens[1]


def test_a_job_ends_where_the_given_prompts_do():
    limited = SIMULATED | {"workload": MATH | {"num_prompts": 24}, "batch_size": 32, "n_samples": 4}
    assert job_of(limited).experiment.total_steps == 3


def test_a_preset_ends_where_the_models_context_does():
    job = SIMULATED | COLOCATED | {"workload": {"kind": "preset", "preset": "terminal_agent"}}
    experiment = job_of(job).experiment
    assert experiment.heterogeneous_rollout.max_model_len == experiment.workload.max_context_tokens == 40_960


def test_each_block_is_validated_once(monkeypatch):
    from libra.config import validate

    validated = []
    model_of = validate._model_of
    monkeypatch.setattr(validate, "_model_of", lambda target: validated.append(target) or model_of(target))
    job_of(real({"kind": "code_agent"}, "Qwen/Qwen3-1.7B") | {"cluster": {"gpus_per_node": 2}})
    assert len(validated) == len(set(validated)) >= 8


def test_a_check_accepts_a_job_without_data_and_says_so(tmp_path, capsys):
    path = tmp_path / "job.yaml"
    path.write_text(str(real({"kind": "gsm8k"}) | COLOCATED))
    assert executor_main(["check", str(path), "--plan-only"]) == 0
    assert "the job names no data" in capsys.readouterr().err


def test_a_check_names_the_source_of_a_mix_that_has_no_data(tmp_path, capsys):
    job = real({"kind": "gsm8k"}) | COLOCATED
    mix = {"kind": "mix", "sources": {"math": {"workload": job["workload"]}}}
    (tmp_path / "job.yaml").write_text(str(job | {"workload": mix}))
    assert executor_main(["check", str(tmp_path / "job.yaml"), "--plan-only"]) == 0
    assert "needs workload.sources.math.workload.environment.data_path" in capsys.readouterr().err


def test_a_whole_check_refuses_a_job_without_data_as_its_run_would(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("executor.cli.checking._why_plan_only", lambda _: "")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.yaml").write_text(str(real({"kind": "gsm8k"}) | COLOCATED))
    assert executor_main(["check", "job.yaml"]) == 2
    assert "workload.environment.data_path: is required" in capsys.readouterr().err


@pytest.mark.parametrize("backend", ["apptainer", "docker"])
def test_a_new_run_refuses_stop_reward_where_it_shows_the_hidden_tests(tmp_path, backend):
    task = {"kind": "r2e_gym", "data_path": "d.jsonl", "stop_reward": 1.0}
    repair_task(tmp_path)
    rows = tmp_path / "d.jsonl"
    write_rows(rows, [json.loads(rows.read_text()) | {"docker_image": "org/image"}])
    task |= {"backend": backend, "container": {"folders": ["/srv/read", "/srv/shared:rw"]}}
    with pytest.raises(UserError, match=r"stop_reward: 1 lets an agent read .* folder /srv/shared;"):
        check_folder(plan_with(tmp_path, task), tmp_path / "run", fresh=False)
    task["container"]["folders"].pop()
    check_folder(plan_with(tmp_path, task), tmp_path / "run", fresh=False)


def test_a_new_run_needs_data_unless_it_asks_for_generated_tasks(tmp_path):
    with pytest.raises(UserError, match=r"workload\.environment\.data_path: is required; .*num_tasks"):
        check_folder(plan_with(tmp_path, {"kind": "gsm8k"}), tmp_path / "run", fresh=False)
    check_folder(plan_with(tmp_path, {"kind": "gsm8k", "num_tasks": 8}), tmp_path / "run", fresh=False)
