name: search
hardware_config: H100
model_arch_config: Qwen3-4B
cluster: {num_nodes: 1, gpus_per_node: 4}
total_steps: 3
batch_size: 8
n_samples: 2
max_head_offpolicyness: 1
train_gpus: 2
heterogeneous_rollout:
  instances: [{tp: 1, count: 2}]
workload: {kind: preset, preset: search_r1}
