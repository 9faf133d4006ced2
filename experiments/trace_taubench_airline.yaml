# A recorded agent trace, closed loop: a trajectory starts as soon as a slot is free. Rollout only.
# Needs a file in data/: see "Public traces" in docs/reference/formats.md.
base_config: base/routing_axis.yaml
name: trace_taubench_airline
description: Recorded taubench_airline trajectories on 8 H100, every turn of the trace once, four routing rules.
hardware_config: H100
model_arch_config: Qwen3-8B
cluster: {num_nodes: 1, gpus_per_node: 8}
train_gpus: 0
max_concurrent_rollouts: 48
heterogeneous_rollout:
  max_model_len: 131072
  instances: [{tp: 4, count: 1}, {tp: 2, count: 1}, {tp: 1, count: 2}]
workload: {kind: turns, path: ../data/gpt-4o-airline.json, repeat: 1, order: shuffle}
sweep: {seeds: 3, metric: makespan_s}
