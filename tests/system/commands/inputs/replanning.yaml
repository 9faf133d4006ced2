base_config: job.yaml
total_steps: 12
global_resource_planner:
  enabled: true
  runtime_reconfigure_training: true
  elastic_hybrid_planning_enabled: true
  force_runtime_reconfigure: true
  force_train_gpus: 6
