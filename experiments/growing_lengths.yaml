# Responses grow as those of DeepSeek-R1-Zero did (arXiv 2501.12948, Figure 3), compressed into 100 steps.
# Of about 150 jobs with published growth, this is one in which the best split moves most.
name: growing_lengths
description: 100 GRPO steps of Qwen3-14B on 32 H100 while responses grow from 500 to 10,000 tokens.
hardware_config: H100
model_arch_config: Qwen3-14B
cluster: {num_nodes: 4, gpus_per_node: 8}
train_gpus: 12
total_steps: 100
batch_size: 1024
n_samples: 16
max_head_offpolicyness: 8 # AReaL's for mathematics (arXiv 2505.24298)
max_concurrent_rollouts: 2048
cost: {profile: generic}  # stock Megatron-Core, with weights sent through host memory
heterogeneous_rollout:
  instances: [{tp: 4, count: 5}]
  max_model_len: 32768
  scheduling: {max_queue_length: 1024}
workload:
  kind: preset
  preset: dapo_math
  num_prompts: 7200
  max_context_tokens: 32768
  drift: {from_mean_tokens: 500, to_mean_tokens: 10000}
sim: {metrics_period_s: 60}
