# Read: the text of arXiv 2511.14617, without its plots. The setup and the mean length are those of its Table 3.
# Assumed: the spread of lengths (the preset's), a correlation of 0.8 for its "strong" one, the chunk size, prompt lengths,
# and vLLM's default memory share and batch limit. Its third task, Kimi-K2, needs data-parallel attention, which Libra lacks.
name: papers_seer_moonlight
description: Seer against groups dealt in turn; one rollout of Moonlight on 32 H800, 400 prompts x 8.
hardware_config: H800
model_arch_config: Moonlight-16B-A3B
cluster: {num_nodes: 4, gpus_per_node: 8}
cost: {profile: generic}  # stock Megatron-Core, with weights sent through host memory
train_gpus: 0
heterogeneous_rollout: {instances: [{tp: 1, count: 32}], max_model_len: 67584}
n_samples: 8
max_concurrent_rollouts: 3200
workload:
  kind: preset
  preset: single_turn
  num_prompts: 400
  group_correlation: 0.8
  max_new_tokens: 65536
  max_context_tokens: 67584
  drift: {from_mean_tokens: 22386, to_mean_tokens: 22386}
sweep:
  seeds: 2
  axes:
    method:
      by_group: {heterogeneous_rollout.scheduling: {scheduler_type: "by_group.py:ByGroup"}}
      divided: {heterogeneous_rollout.scheduling: {scheduler_type: "libra.methods.seer:Seer", context: false}}
      seer: {heterogeneous_rollout.scheduling: {scheduler_type: "libra.methods.seer:Seer"}}
