# The job of the manual (docs/start.md). The turns in turns.csv are synthetic, from the preset terminal_agent_prebuilt.
name: agent
description: The manual's coding agent, on a table of synthetic turns; Qwen3-8B on 8 H100.
hardware_config: H100
cluster: {num_nodes: 1, gpus_per_node: 8}
executor:
  model_path: Qwen/Qwen3-8B
  sampling: {max_new_tokens: 8192}
workload:
  kind: environment
  environment: {kind: r2e_gym, max_turns: 30, sandbox: {max_concurrent: 16}}
  simulated: {kind: turns, path: turns.csv}
total_steps: 3
batch_size: 64
n_samples: 8
max_head_offpolicyness: 0
max_concurrent_rollouts: 64
colocate: true
train_gpus: 8
heterogeneous_rollout:
  instances: [{tp: 1, count: 8}]
  max_model_len: 32768
