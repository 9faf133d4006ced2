base_config: ../../base/benchmark_v2.yaml
name: airline
description: A recorded dialogue agent; Qwen3-14B on 16 H20, colocated, staleness 2.
hardware_config: H20
model_arch_config: Qwen3-14B
cluster: {num_nodes: 2, gpus_per_node: 8}
colocate: true
train_gpus: 16
batch_size: 96
total_steps: 8
max_head_offpolicyness: 2
max_concurrent_rollouts: 288
start_ahead: {max_environments: 480}
heterogeneous_rollout: {max_model_len: 16384}
trainer: {micro_batch_tokens: 16384}
workload: {kind: preset, preset: tau_dialogue, num_prompts: 96, num_epochs: 1, max_context_tokens: 16384}
sweep:
  axes:
    setup:
      4xtp4:
        heterogeneous_rollout.instances: [{tp: 4, count: 4}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 2
      8xtp2:
        heterogeneous_rollout.instances: [{tp: 2, count: 8}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 1
