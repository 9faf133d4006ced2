name: agent
hardware_config: H200
cluster: {num_nodes: 1, gpus_per_node: 4}
executor:
  model_path: Qwen/Qwen3-8B
workload:
  kind: environment
  environment: {kind: r2e_gym, max_turns: 8, sandbox: {max_concurrent: 4}}
total_steps: 2
batch_size: 8
n_samples: 4
max_head_offpolicyness: 0
colocate: true
stream_training: true
start_ahead: {enabled: true}
