# The lengths of experiments/growing_lengths.yaml, in a job that is small enough to be simulated in seconds.
base_config: ../../../base/benchmark_v2.yaml
name: drift
description: Answers that grow from 500 to 10,000 tokens; Qwen3-8B on 16 H100 in any layout, staleness 4.
model_arch_config: Qwen3-8B
cluster: {num_nodes: 2, gpus_per_node: 8}
batch_size: 192
total_steps: 16
max_head_offpolicyness: 4
max_concurrent_rollouts: 576
start_ahead: {max_environments: 1344}
heterogeneous_rollout: {max_model_len: 20480}
trainer: {micro_batch_tokens: 20480}
workload:
  kind: preset
  preset: single_turn
  num_prompts: 384
  num_epochs: 1
  max_context_tokens: 20480
  drift: {from_mean_tokens: 500, to_mean_tokens: 10000}
sweep:
  axes:
    setup:
      3xtp4-split:
        train_gpus: 4
        heterogeneous_rollout.instances: [{tp: 4, count: 3}]
        trainer.train_tp_size: 4
      4xtp4-colocated:
        colocate: true
        train_gpus: 16
        heterogeneous_rollout.instances: [{tp: 4, count: 4}]
        trainer.train_tp_size: 1
        trainer.train_cp_size: 4
