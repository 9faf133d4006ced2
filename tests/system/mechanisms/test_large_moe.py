"""Engines with data-parallel attention in simulations, plans and searches, and the other costs of large mixtures."""

import json
import re
import statistics
from pathlib import Path

import pytest
import yaml

import sim
from libra.core.errors import UserError
from libra.cost.hardware import GIB, catalogue_name_of_hub_id, find_model
from libra.record.reader import Run
from sim.cli.main import main
from sim.validation.replay import replay

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

INSTANCES, ENGINE = "heterogeneous_rollout.instances", "heterogeneous_rollout.engine"


@pytest.fixture(autouse=True)
def in_scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def rollout_job(instance, lengths, *, n_samples=1, **settings):
    """One engine of Qwen3-30B-A3B that gets these prompt and output lengths at once."""
    rows = [f"{n},{n // n_samples},0,{prompt},{output}" for n, (prompt, output) in enumerate(lengths)]
    Path("turns.csv").write_text(
        "\n".join(["trajectory_id,prompt_id,turn,prompt_tokens,output_tokens", *rows])
    )
    return {
        "name": "ranks",
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-30B-A3B",
        "cluster": {"num_nodes": 1, "gpus_per_node": 8},
        "cost": {"profile": "generic"},
        "train_gpus": 0,
        "workload": {"kind": "turns", "path": "turns.csv"},
        "n_samples": n_samples,
        "max_concurrent_rollouts": len(lengths),
        "heterogeneous_rollout.scheduling.max_queue_length": len(lengths),
        INSTANCES: [instance],
    } | settings


def token_ms(run):
    turns = run.turns
    return 1e3 * ((turns.finished_s - turns.first_token_s) / (turns.output_tokens - 1)).mean()


def ready(run):
    events = Run.open(run.directory).events
    (row,) = events[events.type == "ReplicaReady"].itertuples()
    return row


def test_policies_see_one_replica_with_the_limits_and_caches_of_all_ranks():
    run = sim.run(rollout_job({"tp": 1, "dp": 8}, [(100, 10)] * 8))
    # Each GPU has all 3.08 GB of other weights, an eighth of 128 experts in 48 layers, and whole tokens of 96 KiB.
    weights = 3.082e9 + 2 * 48 * 16 * 3 * 2048 * 768
    tokens = 8 * ((0.9 * 79.18 - 4.05) * GIB - weights) / (48 * 2 * 4 * 128 * 2)
    assert (ready(run).tp, ready(run).max_num_seqs) == (8, 8 * 256)
    assert ready(run).kv_capacity_tokens == pytest.approx(tokens, rel=0.001)
    assert "1 x TP 1 x DP 8" in run.job_summary
    assert replay(run.directory).difference == ""


def test_a_step_waits_for_the_fullest_rank():
    def run(count):
        return sim.run(rollout_job({"tp": 1, "dp": 8}, [(32_000, 200)] * count))

    one, eight, nine = map(run, (1, 8, 9))
    reading_ms = 1e3 * 32_000 * 48 * 2 * 4 * 128 * 2 / 3.35e12
    short = sim.run(rollout_job({"tp": 1, "dp": 8}, [(16, 200)]))
    assert token_ms(one) - token_ms(short) > reading_ms
    assert token_ms(nine) - token_ms(eight) > 0.5 * reading_ms
    # One prompt has a single rank's speed, so eight take hardly longer.
    assert eight.turns.first_token_s.max() < 1.3 * one.turns.first_token_s.max()


def test_each_rank_computes_a_shared_prompt_for_itself():
    def computed(instance):
        turns = sim.run(rollout_job(instance, [(1601, 50)] * 16, n_samples=16)).turns
        return (turns.cached_tokens == 0).sum()

    assert [computed({"tp": 4}), computed({"tp": 1, "dp": 4}), computed({"tp": 2, "dp": 2})] == [1, 4, 2]


def test_a_sequence_must_fit_into_the_cache_of_one_rank():
    job = rollout_job(
        {"tp": 1, "dp": 4}, [(100, 10)] * 3 + [(2000, 10)], **{f"{ENGINE}.num_gpu_blocks_override": 64}
    )
    assert (sim.run(job).turns.status == "finished").sum() == 3


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        (
            {"model_arch_config": "Qwen3-8B"},
            "dp 4 needs a MoE model, and Qwen3-8B is dense, so only dp 1 works",
        ),
        (
            {INSTANCES: [{"tp": 1, "dp": 3}]},
            "do not divide the 128 experts of Qwen3-30B-A3B; at tp 1, use a dp of 1, 2, 4, 8, 16",
        ),
        ({INSTANCES: [{"tp": 1, "dp": 0}]}, "dp must be at least 1"),
        ({INSTANCES: [{"tp": 4}, {"tp": 2, "dp": 2}]}, "has TP 4 and TP 2 x DP 2"),
        ({INSTANCES: [{"tp": 2, "dp": 8}]}, "tp 2 x dp 8 does not divide a node of 8 GPUs"),
        ({f"{ENGINE}.kv_transfer": "copy"}, "the KV cache of an engine with dp cannot be copied"),
        ({"cost.rollout.estimates": "tables"}, "dp is modelled only by the fitted model"),
        ({INSTANCES: [{"tp": 4}], f"{ENGINE}.num_redundant_experts": 4}, "but no replica has dp"),
    ],
)
def test_a_layout_that_cannot_be_priced_is_refused_in_one_line(settings, line):
    with pytest.raises(UserError) as refused:
        sim.check(rollout_job({"tp": 1, "dp": 4}, [(100, 10)]) | settings)
    assert line in str(refused.value)
    assert "\n" not in str(refused.value)


def test_an_engine_over_several_nodes_is_marked():
    job = rollout_job({"tp": 1, "dp": 16}, [(100, 10)], cluster={"num_nodes": 2})
    assert "engines over several nodes" in sim.check(job).simulated_only
    assert (
        "engines over several nodes" not in sim.check(job | {INSTANCES: [{"tp": 1, "dp": 8}]}).simulated_only
    )


def test_a_setting_that_real_ranks_lack_is_marked_with_its_cause():
    job = rollout_job({"tp": 1, "dp": 8}, [(100, 10)], **{f"{ENGINE}.num_redundant_experts": 8})
    assert f"{ENGINE}.num_redundant_experts with dp" in sim.check(job).simulated_only


def four_keys(model, num_nodes, prompts=4):
    rows = [
        f"{s},{s * prompts + p},200,{500 + 1900 * i + 7 * p}"
        for s in range(2)
        for p in range(prompts)
        for i in range(4)
    ]
    Path("rollouts.csv").write_text("\n".join(["step,prompt_id,prompt_tokens,output_tokens", *rows]) + "\n")
    cluster = {"num_nodes": num_nodes, "gpus_per_node": 8}
    return {
        "hardware_config": "H100",
        "cluster": cluster,
        "model_arch_config": model,
        "workload": "rollouts.csv",
    }


@pytest.mark.parametrize(("model", "num_nodes"), [("GLM-4.5", 8), ("DeepSeek-V3", 16)])
@pytest.mark.usefixtures("unexplained")
def test_a_search_finds_a_setup_that_needs_ranks(model, num_nodes):
    stock = {"cost.profile": "generic", "trainer.optimizer.optimizer_cpu_offload": True}
    job = four_keys(model, num_nodes, prompts=32) | stock
    found = sim.search(job, out="search", candidates=2, seeds=1, choices=False)
    best = sim.check(found.job).values["value"]
    assert best[INSTANCES][0]["dp"] > 1
    assert any("DP" in each for each in found.ranking.index)


def test_a_remedy_that_the_user_has_switched_off_stays_off():
    job = four_keys("GLM-4.5", 8) | {"trainer.optimizer.optimizer_cpu_offload": False}
    with pytest.raises(
        UserError, match=r"optimizer_cpu_offload: false, but .* leave it out, or use more GPUs"
    ):
        sim.check(job)


def test_a_plan_chooses_ranks_for_a_latent_cache_and_simulation_agrees(capsys):
    job = four_keys("Moonlight-16B-A3B", 2, prompts=256) | {"train_gpus": 8, INSTANCES: [{"tp": 8}]}
    job |= {"global_resource_planner": {"force_train_gpus": 8}, "heterogeneous_rollout.max_model_len": 8192}
    Path("job.yaml").write_text(yaml.safe_dump(job))
    assert (
        main(["plan", "--simulate", "0", "job.yaml", "--write", "planned.yaml", "--json", "plan.json"]) == 0
    )
    assert "(1 x TP 8)" in capsys.readouterr().out
    plan = json.loads(Path("plan.json").read_text())
    assert plan["settings"][INSTANCES][0]["dp"] > 1
    assert plan["predicted"]["step_s"] < plan["configured"]["step_s"]
    planned, given = (sim.run(each).summary["makespan_s"] for each in ("planned.yaml", "job.yaml"))
    assert planned < 0.8 * given


def test_a_simulated_plan_is_compared_with_the_configured_ranks():
    job = four_keys("Qwen3-30B-A3B", 2) | {"train_gpus": 8, INSTANCES: [{"tp": 1, "dp": 8}]}
    job["cost"] = {"profile": "generic"}
    Path("job.yaml").write_text(yaml.safe_dump(job))
    assert main(["plan", "job.yaml", "--simulate", "2", "--json", "plan.json"]) == 0
    report = json.loads(Path("plan.json").read_text())
    configured = report["simulated"]["plans"][-1]
    assert configured["settings"][INSTANCES][0]["dp"] == 8
    assert configured["predicted_step_s"] == report["configured"]["step_s"]
    assert configured["simulated_step_s"] == pytest.approx(configured["predicted_step_s"], rel=0.1)


def test_colocated_replicas_get_a_trainer():
    job = four_keys("Qwen3-30B-A3B", 2) | {"colocate": True, INSTANCES: [{"tp": 1, "dp": 16}]}
    values = sim.check(job).values["value"]
    assert values["train_gpus"] == 16
    assert values[INSTANCES][0]["dp"] == 16


def test_named_tp_sizes_keep_a_plan_from_choosing_ranks():
    job = four_keys("Moonlight-16B-A3B", 2, prompts=256)
    named = job | {"global_resource_planner": {"allowed_rollout_tp": [1, 2, 4, 8]}}
    assert "DP" in sim.check(job).job_summary
    assert "DP" not in sim.check(named).job_summary


@pytest.mark.parametrize(("prompt", "cached"), [(480, 0), (1200, 2 * 528)])
def test_a_hybrid_model_caches_in_the_blocks_that_vllm_reports(prompt, cached):
    """vllm-project/vllm#40696 has blocks of 528 tokens for Qwen3.5-4B."""
    job = rollout_job({"tp": 1}, [(prompt, 20)] * 16, n_samples=16, model_arch_config="Qwen3.5-4B")
    assert sim.run(job).turns.cached_tokens.max() == cached


def test_sparse_attention_is_as_fast_as_measured():
    """InferenceX's measurements of GLM-5 with SGLang on 8 H200, by lengths and clients."""
    measured_ms = {(1024, 1024, 4): 17.9, (1024, 1024, 8): 21.0, (1024, 8192, 4): 17.9, (1024, 8192, 8): 20.3}
    errors = []
    for (prompt, output, clients), wanted_ms in measured_ms.items():
        shares = [0.8 + 0.2 * (7 * n % (4 * clients)) / (4 * clients) for n in range(4 * clients)]
        job = rollout_job({"tp": 8}, [(round(each * prompt), round(each * output)) for each in shares])
        job |= {
            "hardware_config": "H200",
            "model_arch_config": "GLM-5-FP8",
            "max_concurrent_rollouts": clients,
        }
        errors.append(token_ms(sim.run(job)) / wanted_ms - 1)
    assert abs(statistics.median(errors)) < 0.2


def test_published_checkpoints_have_their_sizes():
    assert find_model(catalogue_name_of_hub_id("MiniMaxAI/MiniMax-M2.5")).num_params == pytest.approx(
        229e9, rel=0.005
    )
    assert find_model(
        catalogue_name_of_hub_id("moonshotai/Kimi-K2-Thinking")
    ).served_bytes() == pytest.approx(594e9, rel=0.01)
    with pytest.raises(UserError, match="INT4 is modelled only for routed experts"):
        find_model("Qwen3-8B-INT4")


def test_an_exchange_between_experts_takes_longer_across_nodes():
    """pplx-kernels times one token's dispatch and combine at 83 µs on NVLink, and at 171 µs on four nodes."""

    def token_s(dp, **settings):
        job = rollout_job({"tp": 1, "dp": dp}, [(100, 400)]) | {
            "cluster": {"num_nodes": dp // 8, "gpus_per_node": 8}
        }
        run = sim.run(job, set=settings)
        turn = run.turns.iloc[0]
        return (turn.finished_s - turn.first_token_s) / 399, run.costs

    (near_s, near), (far_s, far) = token_s(8), token_s(32)
    assert 44e-6 < (far_s - near_s) / 48 < 100e-6
    assert "across nodes" in far
    assert "across nodes" not in near


def test_int4_experts_are_read_from_a_compressed_tensors_config():
    """As moonshotai/Kimi-K2.5 states them."""
    weights = {"type": "int", "num_bits": 4, "group_size": 32, "strategy": "group", "symmetric": True}
    stated = {
        "quant_method": "compressed-tensors",
        "config_groups": {"group_0": {"targets": ["Linear"], "weights": weights}},
        "ignore": ["lm_head", "re:.*self_attn.*", "re:.*shared_experts.*"],
    }
    read = find_model({"base": "Kimi-K2", "quantization_config": stated})
    assert read.served_bytes() == find_model("Kimi-K2-INT4").served_bytes()
    for base, config in (("Qwen3-8B", stated), ("Kimi-K2", stated | {"ignore": ["lm_head"]})):
        with pytest.raises(UserError, match="only fp8, mxfp4 and INT4 experts are"):
            find_model({"base": base, "quantization_config": config})


def test_a_large_plan_states_its_host_memory(capsys):
    job = {
        "hardware_config": "H200",
        "model_arch_config": "Qwen3-235B-A22B",
        "cluster": {"num_nodes": 8, "gpus_per_node": 8},
        "colocate": True,
        "train_gpus": 64,
        "cost": {"profile": "generic"},
        "heterogeneous_rollout": {"instances": [{"tp": 8, "count": 8}], "max_model_len": 8192},
        "trainer": {"train_tp_size": 2, "train_pp_size": 4, "train_ep_size": 16},
        "workload": {"kind": "preset", "preset": "polytrace_math", "max_context_tokens": 8192},
    }
    Path("job.yaml").write_text(yaml.safe_dump(job))
    assert (
        main(["plan", "--simulate", "0", "job.yaml", "--set", "trainer.optimizer.optimizer_cpu_offload=true"])
        == 0
    )
    printed = capsys.readouterr().out
    (offloaded,) = re.findall(r"GiB of host memory: (\d+) for offloaded state", printed)
    (fastest,) = re.findall(r"fastest: (.+)", printed)
    (num_gpus,) = re.findall(rf"^{fastest} +(\d+) train", printed, re.MULTILINE)
    # Adam's state has 12 bytes for each of 235 billion parameters, and a node has the share of eight GPUs.
    assert int(offloaded) == pytest.approx(235e9 * 12 * 8 / int(num_gpus) / GIB, rel=0.1)
