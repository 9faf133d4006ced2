# experiments/growing_lengths.yaml with a smaller batch and bound, in 24 steps.
base_config: ../../../base/benchmark_v2.yaml
name: drift
description: Answers that grow from 500 to 10,000 tokens; Qwen3-14B on 32 H100 in any layout, staleness 4.
model_arch_config: Qwen3-14B
cluster: {num_nodes: 4, gpus_per_node: 8}
batch_size: 768
total_steps: 24
max_head_offpolicyness: 4
max_concurrent_rollouts: 2048
start_ahead: {max_environments: 5376}
heterogeneous_rollout: {max_model_len: 20480}
trainer: {train_tp_size: 2, train_cp_size: 2, micro_batch_tokens: 20480}
workload:
  kind: preset
  preset: single_turn
  num_prompts: 2304
  max_context_tokens: 20480
  drift: {from_mean_tokens: 500, to_mean_tokens: 10000}
sweep:
  axes:
    setup:
      5xtp4-split:
        train_gpus: 12
        heterogeneous_rollout.instances: [{tp: 4, count: 5}]
      8xtp4-colocated:
        colocate: true
        train_gpus: 32
        heterogeneous_rollout.instances: [{tp: 4, count: 8}]
