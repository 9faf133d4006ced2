"""The trainer's memory follows what verl holds, and a logged peak corrects it."""

from pathlib import Path

import pytest

from sim.advice.preparing import prepare
from sim.advice.request import Request, read_inputs

GIB = 2**30
PARAMS, HIDDEN, FFN, LAYERS, VOCABULARY = 7.616e9, 3584, 18_944, 28, 152_064
JOB = {
    "model.path": "Qwen/Qwen2.5-7B",
    "model.use_remove_padding": True,
    "rollout.name": "vllm",
    "rollout.n": 8,
    "rollout.gpu_memory_utilization": 0.5,
    "actor.ppo_mini_batch_size": 64,
    "actor.use_dynamic_bsz": True,
    "actor.ppo_max_token_len_per_gpu": 8192,
}


@pytest.fixture
def facts_of(tmp_path):
    def facts(changes, log: Path | None = None, **request):
        keys = " ".join(f"actor_rollout_ref.{key}={value}" for key, value in (JOB | changes).items())
        sizes = "data.train_batch_size=64 data.max_prompt_length=512 data.max_response_length=3584"
        script = tmp_path / "run.sh"
        script.write_text(
            f"python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo trainer.nnodes=1 {sizes} {keys}\n"
        )
        inputs = read_inputs(Request(script, gpu="H100", mean_response_tokens=800, log=log, **request))
        return prepare(inputs, tmp_path, lambda work: None).job

    return facts


@pytest.fixture
def gib_of(facts_of):
    return lambda changes: facts_of(changes)["trainer_gib"]


def test_all_logits_of_a_micro_batch_count_unless_the_kernels_are_fused(gib_of):
    saved = gib_of({}) - gib_of({"model.use_fused_kernels": True})
    assert saved == pytest.approx((6 * 8192 - 16 * 1024) * VOCABULARY / GIB, abs=0.1)


def test_the_pass_for_log_probs_can_set_the_peak(gib_of):
    small, large = (gib_of({"rollout.log_prob_max_token_len_per_gpu": tokens}) for tokens in (16_384, 32_768))
    assert gib_of({}) < small
    assert large - small == pytest.approx(6 * 16_384 * VOCABULARY / GIB, abs=0.1)


def test_lora_saves_gradients_and_moments_but_its_frozen_weights_stay_in_float32(gib_of):
    saved = gib_of({}) - gib_of({"model.lora_rank": 8})
    assert saved == pytest.approx((12 * PARAMS / 8 + 2 * HIDDEN * VOCABULARY) / GIB, abs=0.3)


def test_a_micro_batch_of_samples_holds_the_longest_beside_the_others(gib_of):
    one, two = (
        gib_of({"actor.use_dynamic_bsz": False, "actor.ppo_micro_batch_size_per_gpu": size})
        for size in (1, 2)
    )
    assert two - one > 1000 * 6 * VOCABULARY / GIB


def test_without_checkpointing_a_layer_keeps_four_tensors_of_its_ffn_and_float32_norms(gib_of):
    more = gib_of({"model.enable_gradient_checkpointing": False}) - gib_of({})
    assert more > 8192 * LAYERS * (8 * FFN + 16 * HIDDEN) / GIB


@pytest.mark.parametrize(("version", "logged_gib"), [("0.4", 70 - (39.6 - 4.05) + 3), ("0.8", 73)])
def test_a_logged_peak_includes_only_engines_in_the_trainers_process(facts_of, tmp_path, version, logged_gib):
    log = tmp_path / "train.log"
    log.write_text("step:1 - perf/max_memory_allocated_gb:70.0 - timing_s/step:60.0\n")
    facts = facts_of({}, log, framework_version=version)
    assert facts["logged_peak_gib"] == pytest.approx(logged_gib, abs=0.3)
