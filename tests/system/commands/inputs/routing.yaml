base_config: job.yaml
total_steps: 6
heterogeneous_rollout:
  scheduling: {scheduler_type: cmlfq_cost}
  engine: {kv_transfer: copy}
