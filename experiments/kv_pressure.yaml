# Contexts that outgrow the KV caches: `kv_aware` beside fixed concurrency limits. About 2 CPU minutes.
name: kv_pressure
description: A terminal agent on Qwen3-32B, 4 x TP 2 on H100; 1,024 trajectories, at most 512 in flight.
hardware_config: H100
model_arch_config: Qwen3-32B
seed: 1000
cluster: {num_nodes: 1, gpus_per_node: 8}
train_gpus: 0
n_samples: 4
max_concurrent_rollouts: 512
cost: {profile: generic}  # stock Megatron-Core, with weights sent through host memory
heterogeneous_rollout:
  max_model_len: 40960
  instances: [{tp: 2, count: 4}]
  scheduling: {scheduler_type: load_balance, max_queue_length: 128}
workload: {kind: preset, preset: terminal_agent, num_prompts: 256, max_context_tokens: 32768}
sweep:
  seeds: 5
  metric: makespan_s
  baseline: {admission: limit_512}
  axes:
    admission:
      limit_512: {max_concurrent_rollouts: 512}
      limit_208: {max_concurrent_rollouts: 208}
      limit_184: {max_concurrent_rollouts: 184}
      limit_160: {max_concurrent_rollouts: 160}
      kv_aware: {policies.admission.kind: kv_aware}
