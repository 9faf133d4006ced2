# A recorded request trace, open loop: requests arrive at their own times. Rollout only.
# Needs a file in data/: see "Public traces" in docs/reference/formats.md.
base_config: base/routing_axis.yaml
name: trace_mooncake_conversation
description: Recorded mooncake_conversation requests by arrival time on 8 H100, four routing rules.
hardware_config: H100
model_arch_config: Qwen3-8B
cluster: {num_nodes: 1, gpus_per_node: 8}
train_gpus: 0
max_concurrent_rollouts: 100000
heterogeneous_rollout:
  max_model_len: 131072
  instances: [{tp: 4, count: 1}, {tp: 2, count: 1}, {tp: 1, count: 2}]
workload: {kind: requests, path: ../data/conversation_trace.jsonl}
sweep: {seeds: 1, metric: turn_latency_p95_s}
