"""The recipes of verl, slime and NeMo RL are priced with their data-parallel attention and their MTP drafts."""

from pathlib import Path

import pytest

import sim
from libra.core.errors import UserError
from sim.advice.preparing import prepare
from sim.advice.request import Request, read_inputs
from tests.support.advice import shrink_search
from tests.unit.sim.advice import jobs

SLIME = """python3 train.py --hf-checkpoint /models/GLM-4.5-Air --colocate --actor-num-nodes 4 \\
  --tensor-model-parallel-size 4 --pipeline-model-parallel-size 2 --expert-model-parallel-size 8 \\
  --expert-tensor-parallel-size 1 --recompute-granularity full --use-dynamic-batch-size --max-tokens-per-gpu 17408 \\
  --num-rollout 100 --rollout-batch-size 8 --n-samples-per-prompt 8 --rollout-max-response-len 16384 \\
  --rollout-num-gpus-per-engine 8 --sglang-mem-fraction-static 0.7 """
DRAFTS = (
    "--sglang-speculative-algorithm EAGLE --sglang-speculative-num-steps 3 --sglang-speculative-eagle-topk 1 "
    "--sglang-speculative-num-draft-tokens 4"
)
VERL = """python3 -m verl.trainer.main_ppo --config-name=ppo_megatron_trainer.yaml algorithm.adv_estimator=grpo \\
  data.train_batch_size=32 data.max_prompt_length=512 data.max_response_length=16384 \\
  actor_rollout_ref.model.path=Qwen/Qwen3-235B-A22B actor_rollout_ref.actor.strategy=megatron \\
  actor_rollout_ref.actor.ppo_mini_batch_size=32 actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=1 \\
  actor_rollout_ref.actor.megatron.tensor_model_parallel_size=4 \\
  actor_rollout_ref.actor.megatron.pipeline_model_parallel_size=4 \\
  actor_rollout_ref.actor.megatron.expert_model_parallel_size=16 \\
  actor_rollout_ref.actor.megatron.expert_tensor_parallel_size=1 actor_rollout_ref.rollout.name=vllm \\
  actor_rollout_ref.rollout.n=16 actor_rollout_ref.rollout.gpu_memory_utilization=0.6 \\
  actor_rollout_ref.rollout.tensor_model_parallel_size={tp} actor_rollout_ref.rollout.data_parallel_size={dp} \\
  actor_rollout_ref.rollout.expert_parallel_size=32 trainer.nnodes=8 trainer.n_gpus_per_node=8 """
NEMO = """
grpo: {num_prompts_per_step: 16, num_generations_per_prompt: 8, max_num_steps: 100}
cluster: {num_nodes: 16, gpus_per_node: 8}
policy:
  model_name: Qwen/Qwen3-235B-A22B
  train_global_batch_size: 128
  train_micro_batch_size: 1
  max_total_sequence_length: 4096
  dtensor_cfg: {enabled: false}
  megatron_cfg:
    enabled: true
    activation_checkpointing: true
    tensor_model_parallel_size: 2
    pipeline_model_parallel_size: 8
    expert_model_parallel_size: 16
  generation:
    backend: vllm
    max_new_tokens: 3072
    vllm_cfg: {tensor_parallel_size: 4, expert_parallel_size: 32, gpu_memory_utilization: 0.6}
"""


@pytest.fixture(autouse=True)
def in_scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def written(text):
    path = Path("run.sh" if text.startswith("python3") else "grpo.yaml")
    path.write_text(f"{text}\n")
    return path


def given_step_s(text, **options):
    """The step time of a recipe as given, without the search for a faster setup."""
    options = {"gpu": "H200", "mean_response_tokens": 6000, "max_staleness": 0} | options
    return jobs.step_s(jobs.prepared(written(text), **options))


def priced(text):
    """The rollout section of the experiment that prices a recipe, and what the advice says about it."""
    request = Request(written(text), "H200", mean_response_tokens=500, max_staleness=0)
    with jobs.without_executor():
        prepared = prepare(read_inputs(request), Path.cwd(), lambda work: None)
    said = "\n".join([*prepared.assumptions, *prepared.not_modelled])
    return prepared.study.given().tree["heterogeneous_rollout"], said


def test_a_measured_engine_decodes_as_fast_in_a_slime_job(monkeypatch):
    """SGLang decodes 950 sequences of 1,382 tokens of DeepSeek-R1 on 32 GB200 in 17.9 ms a step (InferenceX)."""
    shrink_search(monkeypatch, is_rough=True)  # All steps have the same lengths.
    batch, output = 950, 2 * (1382 - 64)
    rows = [f"{n},{n // 2},0,64,{output}" for n in range(4 * batch)]
    Path("lengths.csv").write_text(
        "\n".join(["trajectory_id,prompt_id,turn,prompt_tokens,output_tokens", *rows])
    )
    script = f"""python3 train_async.py --hf-checkpoint /models/DeepSeek-V3 --actor-num-nodes 128 \\
      --actor-num-gpus-per-node 4 --num-gpus-per-node 4 --tensor-model-parallel-size 4 \\
      --pipeline-model-parallel-size 8 --expert-model-parallel-size 16 --expert-tensor-parallel-size 1 \\
      --recompute-granularity full --use-dynamic-batch-size --max-tokens-per-gpu 8192 --num-rollout 100 \\
      --rollout-batch-size {2 * batch} --n-samples-per-prompt 2 --rollout-max-response-len {output} \\
      --rollout-max-prompt-len 64 --rollout-num-gpus 32 --rollout-num-gpus-per-engine 32 \\
      --sglang-enable-dp-attention --sglang-dp-size 32 --sglang-ep-size 32 --sglang-kv-cache-dtype fp8_e4m3 \\
      --sglang-mem-fraction-static 0.82 --sglang-server-concurrency {batch} --sglang-cuda-graph-max-bs 1024"""
    step_s = given_step_s(script, gpu="GB200", workload="lengths.csv", mean_response_tokens=None)
    generating_s = 4 * output * 0.0179
    assert 0.85 * generating_s < step_s < 1.15 * generating_s + 120  # The rest is the weight sync.


def test_nemo_rl_spreads_experts_beyond_a_tp_group(monkeypatch):
    shrink_search(monkeypatch, 1000)
    given = sim.advise(written(NEMO), gpu="H100", mean_response_tokens=1000, max_staleness=0).options[0]
    assert (given.problem, given.rollout_tp, given.attention_dp) == ("", [32] * 4, ((32, 8),))


def test_a_verl_engine_with_ranks_is_not_the_tp_engine_of_its_gpus():
    ranked_s, plain_s = (
        given_step_s(VERL.format(tp=tp, dp=32 // tp), framework_version="0.9.0") for tp in (4, 32)
    )
    assert ranked_s < 0.95 * plain_s


def test_mtp_drafts_shorten_a_small_batch_of_long_responses():
    assert given_step_s(SLIME + DRAFTS) < 0.95 * given_step_s(SLIME)


def test_the_limits_of_sglang_hold_for_all_ranks_together_and_those_of_vllm_for_each():
    flags = (
        "--sglang-enable-dp-attention --sglang-dp-size 4 --sglang-ep-size 8 --sglang-max-running-requests 256"
    )
    rollout, said = priced(SLIME + flags)
    assert (rollout["instances"], rollout["engine"]["max_num_seqs"]) == ([{"tp": 2, "dp": 4, "count": 4}], 64)
    assert "parallel" not in said
    rollout, _ = priced(VERL.format(tp=4, dp=8) + "actor_rollout_ref.rollout.max_num_seqs=256")
    assert rollout["engine"]["max_num_seqs"] == 256


@pytest.mark.parametrize(
    ("text", "tokens"),
    [
        (SLIME + DRAFTS, 3),
        (
            VERL.format(tp=32, dp=1).replace("Qwen3-235B-A22B", "Qwen3.5-397B-A17B")
            + "actor_rollout_ref.model.mtp.enable=True actor_rollout_ref.model.mtp.enable_rollout=True",
            1,
        ),
        (
            NEMO.replace("Qwen/Qwen3-235B-A22B", "deepseek-ai/DeepSeek-V3")
            + "    vllm_kwargs: {speculative_config: {method: deepseek_mtp, num_speculative_tokens: 2}}",
            2,
        ),
    ],
    ids=["slime", "verl", "nemo_rl"],
)
def test_each_framework_has_its_spelling_of_mtp(text, tokens):
    rollout, said = priced(text)
    speculation = rollout["engine"]["speculation"]
    assert (speculation["method"], speculation["num_speculative_tokens"]) == ("mtp", tokens)
    assert "speculative decoding" not in said


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (SLIME + DRAFTS.replace("topk 1", "topk 4"), "speculative decoding (--sglang-speculative-algorithm)"),
        (SLIME.replace("GLM-4.5-Air", "Qwen3-30B-A3B") + DRAFTS, "Qwen3-30B-A3B has no MTP head"),
        (SLIME + "--sglang-enable-dp-attention --sglang-dp-size 8", "are modelled with expert parallelism"),
        (VERL.format(tp=4, dp=2).replace("235B-A22B", "32B"), "are modelled as separate replicas"),
        (
            NEMO.replace("vllm_cfg: {", "vllm_cfg: {pipeline_parallel_size: 2, "),
            "is modelled as one TP group",
        ),
    ],
    ids=["tree", "no head", "sliced experts", "dense", "pipeline"],
)
def test_what_is_priced_otherwise_is_said(text, line):
    assert line in priced(text)[1]


def test_ranks_that_do_not_divide_an_engine_are_refused():
    with pytest.raises(UserError, match="3 ranks do not divide an engine's 8 GPUs"):
        priced(SLIME + "--sglang-enable-dp-attention --sglang-dp-size 3")


def test_a_graph_limit_holds_for_each_rank():
    flags = "--sglang-enable-dp-attention --sglang-dp-size 8 --sglang-ep-size 8 --sglang-cuda-graph-max-bs"
    # Each of the four engines gets 16 sequences, which are two for a rank.
    too_few, enough, more = (given_step_s(f"{SLIME} {flags} {limit}") for limit in (1, 2, 64))
    assert too_few > enough == more


@pytest.mark.parametrize(("model", "is_priced"), [("Qwen3-30B-A3B-int4", True), ("Qwen3-4B-int4", False)])
def test_int4_weights_are_named_as_unpriced_unless_they_are_experts(model, is_priced):
    dense = SLIME.replace("--expert-model-parallel-size 8", "").replace(
        "--pipeline-model-parallel-size 2", ""
    )
    text = (SLIME if is_priced else dense).replace("GLM-4.5-Air", model)
    assert ("INT4 weights" in priced(text)[1]) != is_priced
