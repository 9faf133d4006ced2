"""Limits on CUDA graphs are priced and raised, and a simulation decides what the engines' memory is worth."""

import pytest

import sim
from tests.unit.sim.advice.jobs import prepared, script, step_s

pytestmark = pytest.mark.usefixtures("small_search")
SLIME = (
    "python3 train.py --actor-num-nodes 1 --actor-num-gpus-per-node 2 --colocate --hf-checkpoint Qwen/Qwen3-1.7B "
    "--rollout-batch-size 8 --n-samples-per-prompt 8 --rollout-max-response-len 1024 --use-dynamic-batch-size "
    "--sglang-mem-fraction-static 0.7 --max-tokens-per-gpu 8192"
)
VERL = (
    "python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo trainer.n_gpus_per_node=2 data.train_batch_size=8 "
    "data.max_response_length=1024 A.model.path=Qwen/Qwen3-1.7B A.rollout.n=8 A.actor.ppo_mini_batch_size=8 "
    "A.actor.use_dynamic_bsz=True A.rollout.tensor_model_parallel_size=1"
)
VLLM, SGLANG = (f"{VERL} A.rollout.name={name}" for name in ("vllm", "sglang"))
NEMO = (
    "python examples/run_grpo.py policy.model_name=Qwen/Qwen3-1.7B cluster.gpus_per_node=2 "
    "grpo.num_prompts_per_step=8 grpo.num_generations_per_prompt=8 policy.train_global_batch_size=64 "
    "policy.max_total_sequence_length=1280"
)
NEMO_SGLANG = f"{NEMO} policy.generation.backend=sglang"
COMPILATION = "+A.rollout.engine_kwargs.vllm.compilation_config"
LIMITS = [
    (SLIME, "--sglang-cuda-graph-max-bs 4"),
    (SLIME, "--sglang-cuda-graph-bs 1 2 $(seq 4 2 8) --balance-data"),
    (SLIME, "--sglang-disable-cuda-graph --sglang-cuda-graph-max-bs 4"),
    (VLLM, "A.rollout.cudagraph_capture_sizes=[1,2,4]"),
    (VLLM, f"{COMPILATION}.max_cudagraph_capture_size=4"),
    (VLLM, COMPILATION + "='{cudagraph_capture_sizes:[1,4]}'"),
    (VLLM, f"{COMPILATION}.cudagraph_mode=NONE"),
    (SGLANG, "+A.rollout.engine_kwargs.sglang.cuda_graph_max_bs=4"),
    (SGLANG, "+A.rollout.engine_kwargs.sglang.disable_cuda_graph=True"),
    (NEMO, "+policy.generation.vllm_kwargs.compilation_config.cudagraph_capture_sizes=[1,2,4]"),
    (NEMO_SGLANG, "+policy.generation.sglang_cfg.cuda_graph_max_bs=4"),
    (NEMO_SGLANG, "policy.generation.sglang_cfg.disable_cuda_graph=true"),
]
LONG = {"gpu": "H100", "mean_response_tokens": 950}


def written(folder, command):
    (path := folder / "job.sh").write_text(command.replace("A.", "actor_rollout_ref.") + "\n")
    return path


@pytest.mark.parametrize(("command", "limit"), LIMITS)
def test_a_batch_above_the_limit_is_priced_without_graphs_and_the_advice_lifts_it(tmp_path, command, limit):
    usual_s = step_s(prepared(written(tmp_path, command), **LONG))
    advice = sim.advise(
        written(tmp_path, f"{command} {limit}"), **LONG, max_staleness=0, out=tmp_path / "out"
    )
    given, best = advice.options[0], advice.options[advice.advised]
    assert given.step_s - usual_s > 950 * 0.008  # a step's launches take over 8 ms more than its graph
    assert best.step_s <= 1.01 * usual_s
    assert "graph" not in str([advice.not_modelled, advice.warnings])
    assert step_s(prepared(tmp_path / "out" / best.file, **LONG)) == pytest.approx(best.step_s)


@pytest.mark.parametrize(
    ("command", "option"),
    [
        (SLIME, "--sglang-cuda-graph-bs 1 2 4 8 $(seq 16 8 256)"),
        (VLLM, "+A.rollout.engine_kwargs.sglang.cuda_graph_max_bs=4"),
        (SGLANG, "A.rollout.cudagraph_capture_sizes=[1,2,4]"),
    ],
)
def test_a_limit_above_the_batch_or_for_another_engine_changes_no_price(tmp_path, command, option):
    usual, other = (step_s(prepared(written(tmp_path, f"{command} {each}"), **LONG)) for each in ("", option))
    assert other == pytest.approx(usual, rel=0.01)


def test_sglang_has_few_graphs_on_a_small_gpu_unless_it_is_told_otherwise(tmp_path):
    request = LONG | {"gpu": "L40S", "sets": {"rollout-batch-size": "16"}}
    flags = ("", "--sglang-cuda-graph-max-bs 32", "--sglang-cuda-graph-max-bs 64")
    usual, same, more = (step_s(prepared(written(tmp_path, f"{SLIME} {each}"), **request)) for each in flags)
    assert usual == same > more


def test_more_sequences_come_with_their_graphs(tmp_path):
    command = f"{SLIME} --sglang-max-running-requests 8 --sglang-cuda-graph-max-bs 8"
    advice = sim.advise(written(tmp_path, command), **LONG, max_staleness=0)
    changes = dict(each.split() for each in advice.options[advice.advised].changes)
    assert int(changes["--sglang-cuda-graph-max-bs"]) >= int(changes["--sglang-max-running-requests"]) >= 32


STARVED = {
    "A.model.path": "Qwen/Qwen3-4B",
    "data.train_batch_size": 8,
    "data.max_response_length": 8192,
    "A.actor.ppo_mini_batch_size": 8,
    "A.actor.ppo_max_token_len_per_gpu": 10240,
    "A.actor.fsdp_config.param_offload": True,
    "A.actor.fsdp_config.optimizer_offload": True,
    "A.rollout.n": 16,
    "A.rollout.max_num_seqs": 32,
    "A.rollout.tensor_model_parallel_size": 2,
    "A.rollout.gpu_memory_utilization": 0.2,
}


@pytest.mark.parametrize("eager", [True, False])
def test_engines_with_a_short_cache_get_what_a_simulation_shows_they_gain(tmp_path, eager):
    request = {"gpu": "A100", "mean_response_tokens": 6800}
    by_hand_s = step_s(
        prepared(script(tmp_path, STARVED | {"A.rollout.gpu_memory_utilization": 0.5}), **request)
    )
    advice = sim.advise(
        script(tmp_path, STARVED | {"A.rollout.enforce_eager": eager}), **request, max_staleness=0
    )
    assert advice.options[advice.advised].step_s <= 1.01 * by_hand_s < 0.9 * advice.options[0].step_s


def test_graphs_that_gain_little_take_no_memory(tmp_path):
    changes = {"A.rollout.enforce_eager": True, "data.train_batch_size": 256, "data.max_response_length": 16}
    advice = sim.advise(script(tmp_path, changes), gpu="H100", mean_response_tokens=12, max_staleness=0)
    assert "enforce_eager" not in str([each.changes for each in advice.options])


def test_a_leader_that_is_barred_for_unknown_memory_is_simulated_and_named(tmp_path):
    changes = {"A.rollout.enforce_eager": True, "data.image_key": "pictures", "A.model.path": "Qwen/Qwen3-4B"}
    advice = sim.advise(script(tmp_path, changes), **LONG, max_staleness=0)
    assert "enforce_eager" not in str(advice.options[advice.advised].changes)
    assert any("enforce_eager=False" in each and "simulated" in each for each in advice.warnings)


@pytest.mark.parametrize(
    ("program", "option", "is_warned"),
    [
        ("fully_async_policy.fully_async_main", "", False),
        ("fully_async_policy.fully_async_main", "async_training.use_trainer_do_validate=True", True),
        ("fully_async_policy.fully_async_main", "async_training.use_dynamic_resource_scheduling=True", True),
        ("one_step_off_policy.main_ppo", "", False),
    ],
)
def test_engines_count_beside_a_split_trainer_only_where_verl_starts_them(
    tmp_path, program, option, is_warned
):
    command = VLLM.replace("trainer.main_ppo", f"experimental.{program}").replace("1.7B", "8B")
    pools = "trainer.n_gpus_per_node=4 rollout.n_gpus_per_node=4 A.actor.ppo_max_token_len_per_gpu=4096"
    job = prepared(
        written(tmp_path, f"{command} {pools} A.rollout.gpu_memory_utilization=0.85 {option}"), **LONG
    )
    assert any("beside a trainer" in each for each in job.warnings) == is_warned
    cost_model = job.study.cost_model
    assert all(
        cost_model.job.shares_gpus(mode) for mode in job.study.modes(2)
    )  # `separate_async` does start them


def test_nemo_rl_gives_sglang_its_own_limits(tmp_path):
    limit = "policy.generation.sglang_cfg.max_running_requests"
    advice = sim.advise(written(tmp_path, f"{NEMO_SGLANG} {limit}=4"), **LONG, max_staleness=0)
    assert any(each.startswith(limit) for each in advice.options[advice.advised].changes)


def test_a_job_of_trl_without_an_engine_is_told_what_vllm_would_take(tmp_path):
    (path := tmp_path / "grpo.yaml").write_text(
        "model_name_or_path: Qwen/Qwen3-1.7B\nmax_completion_length: 1024\n"
    )
    advice = sim.advise(path, **LONG, gpus=1, max_staleness=0)
    with_vllm = prepared(path, **LONG, gpus=1, sets={"use_vllm": "true"})
    assert f"--use_vllm true  --vllm_mode colocate takes a simulated {step_s(with_vllm):.0f} s" in str(
        advice.warnings
    )
    assert "a faster one is listed below" in str(advice)
    older = sim.advise(path, **LONG, gpus=1, max_staleness=0, framework_version="0.16")
    assert "use_vllm" not in str(older.warnings)  # that needs another GPU
