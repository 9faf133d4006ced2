# The trainer starts small. Longer tool outputs then add mostly to training, so GPUs should move to the trainer.
# It is the executor's trainer, which restarts from a checkpoint to get them.
base_config: ../../../base/benchmark_v2.yaml
name: shift
description: Search results that grow tenfold; Qwen3-4B on 16 H20 in any layout, staleness 2.
hardware_config: H20
model_arch_config: Qwen3-4B
cluster: {num_nodes: 2, gpus_per_node: 8}
cost: {profile: libra, sync: {mode: direct}, train: {skip_equal_rewards: false}, rollout: {sleeping_gib: 2}}
batch_size: 64
total_steps: 30
max_head_offpolicyness: 2
max_concurrent_rollouts: 192
start_ahead: {max_environments: 320}
heterogeneous_rollout: {max_model_len: 32768}
trainer: {micro_batch_tokens: 32768}
workload:
  kind: preset
  preset: polytrace_search
  num_prompts: 240
  num_epochs: 1
  max_context_tokens: 32768
  drift: {payload_factor: 10}
sweep:
  axes:
    setup:
      3xtp4-split:
        train_gpus: 4
        heterogeneous_rollout.instances: [{tp: 4, count: 3}]
        trainer.train_tp_size: 1
      4xtp4-colocated:
        colocate: true
        train_gpus: 16
        heterogeneous_rollout.instances: [{tp: 4, count: 4}]
        trainer.train_tp_size: 1
        trainer.train_cp_size: 2
