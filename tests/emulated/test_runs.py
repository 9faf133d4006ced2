"""Whole runs of the GPU packages, in bfloat16 and with CUDA graphs. Each job covers several features."""

import json
import re

import pytest
import yaml

from executor.engines.command import find_vllm
from executor.storage.plan_file import PlanFile
from libra.cost.serving.speculation import KEY
from tests.real.test_loans import checkpoints_of, ranks_of
from tests.real.test_run import attempts_of, steps_of
from tests.support.drafts import with_eagle3, with_mtp
from tests.support.hostgpu.runs import (
    JOB,
    PYTHON,
    assert_engines_follow,
    assert_trained_as_on_the_cpu,
    finished,
    ledger_of,
    on_gpus,
    running,
    stop,
    tiny_model,
)
from tests.support.loan_runs import KEEPING, LENDS, had_joiners

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("default"),
    pytest.mark.usefixtures("gpus"),
]

ENGINE, PLANNER, ENDLESS = "heterogeneous_rollout.engine", "global_resource_planner", "total_steps=100000"
GIVES_WAY = ("colocated_engines=sleep", "trainer.optimizer.optimizer_cpu_offload=true")
"""With a model so small, the memory plan would let the engines pause and keep the optimizer on the GPU."""
TWO_SHARED = ("cluster.gpus_per_node=2", "train_gpus=2", "heterogeneous_rollout.instances=[{tp: 2}]")


@pytest.mark.parametrize("sleeps", [False, True])
def test_colocated_with_tp_2_in_trainer_and_engine(tmp_path, model, sleeps):
    sets = (*TWO_SHARED, "trainer.train_tp_size=2", *GIVES_WAY * sleeps)
    out = finished(model, tmp_path / "run", *sets)
    log = (out / "logs/replica_0.log").read_text()
    assert "Graph capturing finished" in log
    assert ("Sleep mode freed" in log) == sleeps
    assert_trained_as_on_the_cpu(out, model)


@pytest.mark.parametrize("placement", ["colocated", "split"])
def test_an_engine_with_two_attention_ranks_follows_the_trainer(tmp_path, placement):
    # Every token takes all four experts, because in bfloat16 engine and trainer would sometimes choose other ones.
    model, ranks = tiny_model(tmp_path / "moe", num_experts=4, experts_per_token=4), "[{tp: 1, dp: 2}]"
    shared = ("cluster.gpus_per_node=2", "train_gpus=2", f"heterogeneous_rollout.instances={ranks}")
    sets = shared if placement == "colocated" else on_gpus(4, train=1, instances=ranks)
    out = finished(model, tmp_path / "run", *sets, f"model_arch_config={model}")
    assert re.search(r"EP Rank 0/2.*2/4", (out / "logs/replica_0.log").read_text())
    assert_engines_follow(out)


def test_split_with_pp_2_and_direct_sync_resumes_after_a_killed_rank(tmp_path, model):
    sets = (*on_gpus(3, train=2, instances="[{tp: 1}]"), "trainer.train_pp_size=2", ENDLESS)
    with running(model, out := tmp_path / "run", *sets) as command:
        command.until(lambda: checkpoints_of(out))
        ranks_of(command, "logs/trainer_")[-1].kill()
        command.until(lambda: len(attempts_of(out)) == 2)
        resumed_at = max(checkpoints_of(out))
        command.until(lambda: max(checkpoints_of(out), default=0) > resumed_at)
        stop(command)
    assert_trained_as_on_the_cpu(out, model)


def test_a_swap_gives_an_fsdp_trainer_a_second_rank(tmp_path, model):
    planner = {
        "enabled": True,
        "initial_allocation_strategy": "configured",
        "warmup_steps": 1,
        "min_history_size": 4,
    }
    planner |= {
        "plan_interval": 1,
        "runtime_reconfigure_training": True,
        "runtime_cluster_swap_enabled": True,
    }
    planner |= {"force_runtime_reconfigure": True, "force_train_gpus": 2, "force_rollout_tp_list": [1]}
    sets = (*on_gpus(3, train=1, instances="[{tp: 1, count: 2}]"), f"{PLANNER}={json.dumps(planner)}")
    with running(model, out := tmp_path / "run", *sets, "trainer.fsdp=true", ENDLESS) as command:
        command.until(lambda: any(each.kind == "applied" for each in PlanFile.read(out).entries))
        assert len(ranks_of(command, "logs/trainer")) == 2
        command.until_step(len(steps_of(out)) + 2)
        stop(command)
    assert_trained_as_on_the_cpu(out, model)


def test_an_engine_lends_its_gpu_to_the_trainer(tmp_path, model):
    lends = [each for each in LENDS if each.startswith((PLANNER, "cost."))]
    sets = (*on_gpus(3, train=1, instances="[{tp: 1, count: 2}]"), *lends, *KEEPING, ENDLESS)
    with running(model, out := tmp_path / "run", *sets) as command:
        command.until(lambda: had_joiners(out, 0, 1, 1))
        stop(command)
    assert_trained_as_on_the_cpu(out, model)


def test_two_pipelines_share_a_gpu(tmp_path, model):
    out, fleet, pipelines = tmp_path / "run", tmp_path / "fleet.yaml", {}
    for name in ("first", "second"):
        own = {"workload": {"environment": {"log_path": str(tmp_path / name)}}, "colocate": False}
        own |= {"executor": {"weight_sync": {"mode": "disk"}}, "model_arch_config": "Qwen3-tiny"}
        pipelines[name] = {"experiment": str(JOB), "train": 0, "rollout": 0, "set": own}
    fleet.write_text(yaml.safe_dump({"name": "pair", "fleet": {"gpus_per_node": 1, "pipelines": pipelines}}))
    with running(model, out, experiment=fleet) as command:
        assert command.end() == 0, command.text()
    for name in pipelines:
        (tmp_path / name).replace(ledger_of(out / "pipelines" / name))
        assert_trained_as_on_the_cpu(out / "pipelines" / name, model)


@pytest.mark.parametrize("sleeps", [False, True])
def test_a_colocated_engine_follows_an_adapter(tmp_path, model, sleeps):
    """The run itself compares the log-probs of its merged model in transformers with the trainer's."""
    sets = ("trainer.lora={rank: 8, alpha: 32}", "executor.trainer.optimizer.lr=1e-2", *GIVES_WAY * sleeps)
    out = finished(model, tmp_path / "run", *sets)
    assert_engines_follow(out)
    said = re.search(r"keeps (\d+)% .* within ([\d.]+) of", out.with_suffix(".log").read_text())
    assert (int(said[1]) > 90, float(said[2]) < 0.03) == (True, True), said[0]


def test_experts_in_fp8_follow_a_trainer_with_ep_2(tmp_path):
    model = tiny_model(tmp_path / "model", num_experts=16)
    sets = (
        *TWO_SHARED,
        "trainer.train_ep_size=2",
        f"{ENGINE}.quantization=fp8",
        f"{ENGINE}.kv_cache_dtype=fp8",
    )
    if not find_vllm(PYTHON).is_before(0, 34):  # It would take CUTLASS's kernels, which have no values here.
        sets += ("executor.engines.extra_args=[--moe-backend=triton]",)
    assert_engines_follow(finished(model, tmp_path / "run", *sets), most=0.2)


@pytest.mark.parametrize("method", ["eagle3", "mtp"])
def test_a_draft_is_still_accepted_after_sleeps_and_syncs(tmp_path, method):
    model, draft = with_eagle3(tmp_path) if method == "eagle3" else (with_mtp(tmp_path), "")
    speculation = json.dumps({"enabled": True, "method": method, "draft_model": str(draft)})
    sets = (f"{KEY}={speculation}", "executor.metrics_period_s=0.05", "executor.trainer.optimizer.lr=3e-4")
    out = finished(model, tmp_path / "run", *sets)
    assert_engines_follow(out, most=0.06)
    assert [row["tokens_per_engine_step"] for row in steps_of(out) if "drafts" in row][-1] > 1.1
