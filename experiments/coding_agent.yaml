# On-policy GRPO of a coding agent on one node of H100. Simulator and executor both take this file.
# A simulation draws turns, lengths and tool times from a fit to recorded runs of mini-swe-agent on Terminal-Bench.
# Its sandboxes start as fast as that benchmark's do from prebuilt images.
# A real run needs R2E-Gym's data set and images: docs/how-to/containers.md.
name: coding_agent
hardware_config: H100
cluster: {num_nodes: 1, gpus_per_node: 8}
colocate: true
train_gpus: 8
total_steps: 4
batch_size: 64
n_samples: 8
max_concurrent_rollouts: 64
max_head_offpolicyness: 0
heterogeneous_rollout:
  instances: [{tp: 2, count: 4}]
  max_model_len: 40960
workload:
  kind: environment
  environment: {kind: r2e_gym, max_turns: 45, sandbox: {max_concurrent: 64}}
  simulated: {kind: preset, preset: terminal_agent_prebuilt, max_context_tokens: 40960}
executor:
  model_path: Qwen/Qwen3-8B
  sampling: {max_new_tokens: 16384}
  weight_sync: {mode: direct}
