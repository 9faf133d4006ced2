# The larger job of benchmarks/studies/README.md (`python -m benchmarks.studies.results`).
name: results_moe
description: Qwen3-30B-A3B on 256 H100; dapo_math with outputs twice as long, 4 on-policy GRPO steps of 2,048 trajectories.
hardware_config: H100
model_arch_config: Qwen3-30B-A3B
cluster: {num_nodes: 32, gpus_per_node: 8}
cost: {profile: libra}
seed: 500
train_gpus: 128
batch_size: 2048
n_samples: 8
max_concurrent_rollouts: 2048
max_head_offpolicyness: 0
total_steps: 4
heterogeneous_rollout:
  max_model_len: 32768
  instances: [{tp: 4, count: 32}]
  engine:
    quantization: fp8
    kv_cache_dtype: fp8
    speculation:  # with the acceptance of results.yaml
      method: eagle3
      acceptance: {accepted_tokens: [0.665, 1.107, 1.4], context_tokens: 2693}
workload: {kind: preset, preset: dapo_math, num_prompts: 2048, length_scale: 2.0, max_context_tokens: 32768}
sim: {metrics_period_s: 20}
sweep:
  seeds: 1
  axes:
    workload:
      long_math: {}
