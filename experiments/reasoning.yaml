# On-policy GRPO on one node of H100, with long-tailed answers. Simulator and executor both take this file.
# A real run needs a data set such as DAPO-Math-17K, in workload.environment.data_path or DAPO_MATH_PATH.
name: reasoning
hardware_config: H100
cluster: {num_nodes: 1, gpus_per_node: 8}
colocate: true
train_gpus: 8
total_steps: 4
batch_size: 256
n_samples: 8
max_concurrent_rollouts: 256
max_head_offpolicyness: 0
heterogeneous_rollout:
  instances: [{tp: 2, count: 4}]
  max_model_len: 40960
workload:
  kind: environment
  environment: {kind: dapo_math, tool: checker, dialogue: {max_turns: 2}} # a wrong answer gets a second try
  simulated: {kind: preset, preset: dapo_math}
executor:
  model_path: Qwen/Qwen3-8B
  sampling: {max_new_tokens: 40960}
  weight_sync: {mode: direct}
