# The replicas have two sizes, so that a router has something to decide after each tool call.
base_config: ../../base/benchmark_v2.yaml
name: shell_mixed
description: A recorded terminal agent on replicas of two sizes; Qwen3-14B on 32 H20, split, staleness 1, two epochs.
hardware_config: H20
model_arch_config: Qwen3-14B
cluster: {num_nodes: 4, gpus_per_node: 8}
train_gpus: 16
batch_size: 96
total_steps: 8
max_head_offpolicyness: 1
max_concurrent_rollouts: 192
start_ahead: {max_environments: 384}
heterogeneous_rollout: {max_model_len: 32768}
trainer: {micro_batch_tokens: 32768}
workload: {kind: preset, preset: terminal_agent, num_prompts: 48, num_epochs: 2, max_context_tokens: 32768}
sweep:
  axes:
    setup:
      2xtp4+4xtp2:
        heterogeneous_rollout.instances: [{tp: 4, count: 2}, {tp: 2, count: 4}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 2
      1xtp8+4xtp2:
        heterogeneous_rollout.instances: [{tp: 8, count: 1}, {tp: 2, count: 4}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 2
