base_config: job.yaml
batch_size: 24
heterogeneous_rollout:
  scheduling: {scheduler_type: srpt}
  gpu_memory_utilization: 0.3
policies:
  admission: {kind: kv_aware}
