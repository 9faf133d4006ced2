base_config: ../../base/benchmark_v2.yaml
name: search
description: Search as in a recorded Search-R1 run; Qwen2.5-7B on 16 H100, colocated and on-policy.
model_arch_config: Qwen2.5-7B
cluster: {num_nodes: 2, gpus_per_node: 8}
colocate: true
train_gpus: 16
batch_size: 512
total_steps: 8
max_head_offpolicyness: 0
max_concurrent_rollouts: 1024
start_ahead: {max_environments: 1536}
heterogeneous_rollout: {max_model_len: 16384}
trainer: {micro_batch_tokens: 16384}
workload: {kind: preset, preset: polytrace_search, num_prompts: 512, num_epochs: 1, max_context_tokens: 16384}
sweep:
  axes:
    setup:
      4xtp4:
        heterogeneous_rollout.instances: [{tp: 4, count: 4}]
        trainer.train_tp_size: 1
        trainer.train_cp_size: 4
      8xtp2:
        heterogeneous_rollout.instances: [{tp: 2, count: 8}]
        trainer.train_tp_size: 1
        trainer.train_cp_size: 2
