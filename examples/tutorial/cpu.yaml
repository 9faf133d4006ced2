# The tutorial's run on real CPU engines. docs/start.md writes short.csv and the tiny model.
name: cpu
hardware_config: CPU              # each "GPU" is a process
cluster: {num_nodes: 1, gpus_per_node: 3}
model_arch_config: Qwen3-tiny
workload: short.csv
total_steps: 6
batch_size: 16
n_samples: 8
max_head_offpolicyness: 0
train_gpus: 1
heterogeneous_rollout:
  instances: [{tp: 1, count: 2}]
  max_model_len: 512
  engine: {block_size: 32}
executor:
  model_path: tiny
  playback: true
  engines: {dtype: float32}
  trainer: {dtype: float32}
