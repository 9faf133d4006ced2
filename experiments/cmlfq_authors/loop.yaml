# The training loop that C-MLFQ's authors measured (NetX-lab/Libra at fd98e1da, MIT). Nothing here is calibrated.
# Their rollout and training took turns. Their one weight sync, after the last step, is left out of the comparison.
name: cmlfq_authors_loop
description: Four routers on TP 1, 2 and 4 of H20-3e beside one training GPU, four GRPO steps of Qwen3-4B.
hardware_config: H20-3e
model_arch_config: Qwen3-4B
cluster: {num_nodes: 1, gpus_per_node: 8}
train_gpus: 1
batch_size: 16
n_samples: 2
total_steps: 4
max_head_offpolicyness: 0
max_concurrent_rollouts: 32
trainer: {recompute: none}
cost:
  profile: generic
  rollout: {async_scheduling: false}
  train: {recompute_logprobs: false}
  sync: {mode: direct}
heterogeneous_rollout:
  max_model_len: 6144
  gpu_memory_utilization: 0.75
  instances: [{tp: 1}, {tp: 2}, {tp: 4}]
  engine: {max_num_seqs: 16, max_num_batched_tokens: 8192}
sim:
  max_num_seqs_by_tp: {1: 1, 2: 2}
workload: {kind: turns, path: loop.csv, order: file}
sweep:
  seeds: 1
  metric: makespan_s
  axes:
    policy:
      round_robin:
        heterogeneous_rollout.scheduling: {load_balance_strategy: round_robin, sticky: false, max_queue_length: 16}
      least_connections:
        heterogeneous_rollout.scheduling: {rotate_ties: true, sticky: false, max_queue_length: 16}
      cmlfq:
        heterogeneous_rollout.scheduling:
          scheduler_type: cmlfq
          cmlfq_buckets:
            - {name: short, tp: [1], max_tokens: 400}
            - {name: medium, tp: [2], max_tokens: 1200}
            - {name: long, tp: [4], max_tokens: 6144}
          cmlfq_warm_start_tree: loop.json
          max_queue_length: 16
      residual_cost: # their cmlfq_cost, with their table of times
        heterogeneous_rollout.scheduling:
          scheduler_type: "libra.methods.residual_cost:ResidualCost"
          bucket_tokens: [400, 1200]
          decode_s: {1: [0.3, 28, 240], 2: [1.2, 2.8, 90], 4: [1.2, 14, 3.2]}
          cmlfq_warm_start_tree: loop.json
          max_queue_length: 16
