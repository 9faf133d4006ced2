# From Seer (arXiv 2511.14617, Table 3): the model, the GPUs, TP 1, the batch, groups of 8, the mean length and its limit.
# Assumed: the spread of lengths, their correlation in a group, and the trainer's layout.
base_config: ../../base/benchmark_v2.yaml
name: long_kv
description: Very long answers that overflow the KV caches; Moonlight-16B-A3B on 32 H800, colocated and on-policy.
hardware_config: H800
model_arch_config: Moonlight-16B-A3B
cluster: {num_nodes: 4, gpus_per_node: 8}
colocate: true
train_gpus: 32
batch_size: 3200
total_steps: 2
max_head_offpolicyness: 0
max_concurrent_rollouts: 6400
start_ahead: {max_environments: 9600}
heterogeneous_rollout: {max_model_len: 67584}
# No data-parallel attention: the simulator balances such an engine's ranks perfectly, which is the task here.
global_resource_planner: {allowed_rollout_tp: [1, 2, 4, 8]}
trainer: {train_tp_size: 8, train_pp_size: 1, train_ep_size: 8, micro_batch_tokens: 67584}
workload:
  kind: preset
  preset: single_turn
  num_prompts: 800
  num_epochs: 1
  group_correlation: 0.8
  max_new_tokens: 65536
  max_context_tokens: 67584
  drift: {from_mean_tokens: 22386, to_mean_tokens: 22386}
sweep:
  axes:
    setup:
      32xtp1:
        heterogeneous_rollout.instances: [{tp: 1, count: 32}]
