# The manual's agent, shrunk until two CPU cores can train it. The tiny random model cannot write commands, so each turn
# is one digit, which `bare_command` writes into the repository's only setting. Hidden tests then give the reward.
# First make the model: python -m executor.testing.tiny_model tiny --initializer-range 0.1
name: cpu
hardware_config: CPU              # each "GPU" is a process
cluster: {num_nodes: 1, gpus_per_node: 3}
executor:
  model_path: tiny
  sampling: {max_new_tokens: 8}
  engines: {dtype: float32, kv_cache_memory_bytes: 67108864}
  trainer: {dtype: float32, optimizer: {lr: 1.0e-3}}
workload:
  kind: environment
  environment:
    kind: r2e_gym
    made: digits
    num_tasks: 8
    max_turns: 2
    max_turn_tokens: 1
    allowed_characters: "0123456789"
    bare_command: "sed -i 's/= .*/= '{text}/ settings.py && cat settings.py"
    chat: false
    sandbox: {output_limit_bytes: 256, max_concurrent: 4}
total_steps: 4
batch_size: 16
n_samples: 8
max_head_offpolicyness: 0
max_concurrent_rollouts: 16
train_gpus: 1
heterogeneous_rollout:
  instances: [{tp: 1, count: 2}]
  max_model_len: 1024
  engine: {block_size: 32}
