base_config: job.yaml
model_arch_config: Qwen3-30B-A3B
cluster: {num_nodes: 3}
train_gpus: 16
total_steps: 2
heterogeneous_rollout:
  instances: [{tp: 4, count: 2}]
  engine: {speculation: {enabled: true}}
executor:
  weight_sync: {mode: disk}
policies:
  admission: {kind: over_provision}
