# Six nodes of eight A800: the cluster of the Libra paper (arXiv 2606.03077), with its model and sample count.
# Split: 32 GPUs train, 16 roll out, as the public artifact's 48-GPU settings start.
name: qwen3_14b_a800_48gpu
hardware_config: A800
model_arch_config: Qwen3-14B
cluster: {num_nodes: 6, gpus_per_node: 8}
train_gpus: 32
batch_size: 256
n_samples: 16
max_concurrent_rollouts: 512
max_head_offpolicyness: 4
sync_interval: 1
total_steps: 4
cost: {profile: generic}  # stock Megatron-Core, with weights sent through host memory
heterogeneous_rollout:
  max_model_len: 40960
  instances:
    - {tp: 4, count: 2}
    - {tp: 2, count: 4}
  scheduling: {scheduler_type: load_balance}
workload: {kind: preset, preset: r2e_gym, num_prompts: 96}
