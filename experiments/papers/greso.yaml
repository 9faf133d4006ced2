# Read: the page, Tables 1 and 2, and the training code and scripts of Infini-AI-Lab/GRESO (b277843).
# They give no lengths, so this compares the number of rollouts, which does not depend on them.
# Its baseline rolls out 950 prompts a step in rounds of 384 to train on 256. Less half a round of surplus, 66 % of the
# groups then have equal rewards, which a correlation of 0.91 gives.
# Scaled down: 128 prompts in batches of 16, for about as many epochs as there (38). Assumed: easy and hard prompts are
# equally many, and none becomes easier.
name: papers_greso
description: GRESO against dynamic sampling; Qwen2.5-1.5B on 4 H100, 8 samples.
hardware_config: H100
model_arch_config: Qwen2.5-1.5B
cluster: {num_nodes: 1, gpus_per_node: 4}
colocate: true
train_gpus: 4
cost: {profile: generic}  # stock Megatron-Core, with weights sent through host memory
heterogeneous_rollout: {instances: [{tp: 1, count: 4}], gpu_memory_utilization: 0.6, max_model_len: 4096}
policies: {training: {dynamic_sampling: true}}
batch_size: 128
n_samples: 8
max_concurrent_rollouts: 128
max_head_offpolicyness: 0
total_steps: 100
workload: {kind: preset, preset: single_turn, num_prompts: 128, num_epochs: 100, length_scale: 0.01, group_correlation: 0.91}
sweep:
  seeds: 1
  metric: makespan_s
  axes:
    method:
      dynamic_sampling: {}
      greso: {policies.admission: {kind: "libra.methods.greso:Greso"}}
