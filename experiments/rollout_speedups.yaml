# What do FP8 and drafts gain in whole steps? Simulated; benchmarks/published/README.md compares their costs with published ones.
name: rollout_speedups
description: Qwen3-8B colocated on 8 H100; 6 on-policy GRPO steps of dapo_math with FP8 rollouts, drafts, or both.
hardware_config: H100
model_arch_config: Qwen3-8B
cluster: {num_nodes: 1, gpus_per_node: 8}
cost: {profile: libra}
colocate: true
train_gpus: 8
trainer: {train_tp_size: 2}
batch_size: 512
n_samples: 16
max_concurrent_rollouts: 512
max_head_offpolicyness: 0
total_steps: 6
heterogeneous_rollout:
  max_model_len: 20480
  instances: [{tp: 2, count: 4}]
  scheduling: {scheduler_type: load_balance, max_queue_length: 512}
workload: {kind: preset, preset: dapo_math, num_prompts: 256, max_context_tokens: 20480}
sweep:
  seeds: 3
  metric: trained_tokens_per_s
  baseline: {setup: plain}
  axes:
    setup:
      plain: {}
      fp8_kv: {heterogeneous_rollout.engine.kv_cache_dtype: fp8}
      fp8: {heterogeneous_rollout.engine.kv_cache_dtype: fp8, heterogeneous_rollout.engine.quantization: fp8}
      ngram:
        heterogeneous_rollout.engine.speculation:
          enabled: true
          method: ngram
          acceptance:
            accepted_tokens: [0.481, 0.73, 0.872, 0.961]
            draft_rate: 0.873
            context_tokens: 2693
            measured_on: 178,660 tokens of mathematics by R1-Distill
      eagle3:
        heterogeneous_rollout.engine.speculation: &eagle3
          {enabled: true, method: eagle3, acceptance: {context_tokens: 2693}}
      fp8_eagle3:
        heterogeneous_rollout.engine.kv_cache_dtype: fp8
        heterogeneous_rollout.engine.quantization: fp8
        heterogeneous_rollout.engine.speculation: *eagle3
