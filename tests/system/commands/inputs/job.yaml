name: small
hardware_config: H100
model_arch_config: Qwen3-8B
cluster: {num_nodes: 1, gpus_per_node: 8}
train_gpus: 4
total_steps: 3
batch_size: 8
n_samples: 2
max_head_offpolicyness: 1
heterogeneous_rollout:
  instances: [{tp: 2, count: 1}, {tp: 1, count: 2}]
workload: {kind: preset, preset: terminal_agent, max_context_tokens: 12000}
