base_config: ../../base/benchmark_v2.yaml
name: math
description: Mathematics as in a recorded DAPO run; Qwen2.5-32B on 32 H100, colocated and on-policy.
model_arch_config: Qwen2.5-32B
cluster: {num_nodes: 4, gpus_per_node: 8}
colocate: true
train_gpus: 32
batch_size: 1280
total_steps: 6
max_head_offpolicyness: 0
max_concurrent_rollouts: 2560
start_ahead: {max_environments: 3840}
heterogeneous_rollout: {max_model_len: 12288}
trainer: {micro_batch_tokens: 12288}
workload: {kind: preset, preset: polytrace_math, num_prompts: 960, num_epochs: 1, max_context_tokens: 12288}
sweep:
  axes:
    setup:
      4xtp8:
        heterogeneous_rollout.instances: [{tp: 8, count: 4}]
        trainer.train_tp_size: 4
        trainer.train_cp_size: 2
      8xtp4:
        heterogeneous_rollout.instances: [{tp: 4, count: 8}]
        trainer.train_tp_size: 4
        trainer.train_cp_size: 1
