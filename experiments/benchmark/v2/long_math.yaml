base_config: ../../base/benchmark_v2.yaml
name: long_math
description: Mathematics with the long answers of a reasoning model; Qwen3-8B on 32 H100, colocated and on-policy.
model_arch_config: Qwen3-8B
cluster: {num_nodes: 4, gpus_per_node: 8}
colocate: true
train_gpus: 32
batch_size: 512
total_steps: 6
max_head_offpolicyness: 0
max_concurrent_rollouts: 1024
start_ahead: {max_environments: 1536}
heterogeneous_rollout: {max_model_len: 32768}
trainer: {micro_batch_tokens: 32768}
workload: {kind: preset, preset: polytrace_long_math, num_prompts: 384, num_epochs: 1, max_context_tokens: 32768}
sweep:
  axes:
    setup:
      4xtp8:
        heterogeneous_rollout.instances: [{tp: 8, count: 4}]
        trainer.train_tp_size: 1
        trainer.train_cp_size: 4
      8xtp4:
        heterogeneous_rollout.instances: [{tp: 4, count: 8}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 2
