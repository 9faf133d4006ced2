# Read: the abstract of arXiv 2510.12633 and third parties' notes on it, not the paper. They give the GPU, three model
# sizes, the batch, the limits of 16K tokens and of 1,024 trajectories a replica, and a P99 length about ten times the median.
# Assumed: the middle size, the number of GPUs and their split, the TP size, the median length (the preset's 4,000 tokens),
# and 256 as the batch at which decoding becomes compute-bound.
name: papers_laminar
description: Laminar with and without repacking; Qwen2.5-32B on 128 H800, 512 prompts x 16.
hardware_config: H800
model_arch_config: Qwen2.5-32B
cost: {profile: verl}
cluster: {num_nodes: 16, gpus_per_node: 8}
train_gpus: 64
heterogeneous_rollout:
  instances: [{tp: 4, count: 16}]
  max_model_len: 18432
  engine: {max_num_seqs: 1024, block_size: 128}  # large blocks make a full cache quicker to simulate
  scheduling: {scheduler_type: "libra.methods.laminar:Laminar", replica_batch: 1024}
policies:
  training: {kind: "libra.methods.laminar:LaminarTraining"}
  admission: {beyond_last_step: true}  # The steps stand for those of a long run.
batch_size: 8192
n_samples: 16
max_concurrent_rollouts: 18432
max_head_offpolicyness: 20
total_steps: 4
workload: {kind: preset, preset: single_turn, num_prompts: 8192, max_new_tokens: 16384}
sweep:
  seeds: 1
  metric: output_tokens_per_s
  axes:
    method:
      no_repack: {heterogeneous_rollout.scheduling.repack_below: 0}
      laminar: {}
