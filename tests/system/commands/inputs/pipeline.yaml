base_config: job.yaml
heterogeneous_rollout:
  instances: [{tp: 2, count: 2}]
