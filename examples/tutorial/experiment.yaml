# The job of the tutorial (docs/start.md). The lengths in rollouts.csv are synthetic, from the preset single_turn.
name: tutorial
hardware_config: H100
cluster: {num_nodes: 1, gpus_per_node: 8}
model_arch_config: Qwen3-8B
workload: rollouts.csv
total_steps: 4
batch_size: 256
n_samples: 8
max_concurrent_rollouts: 256
max_head_offpolicyness: 0
colocate: true
train_gpus: 8
heterogeneous_rollout:
  instances: [{tp: 2, count: 4}]
  max_model_len: 32768
