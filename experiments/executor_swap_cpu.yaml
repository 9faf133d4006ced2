# The planner moves a "GPU" from rollout to training while a tiny model learns on two CPU cores. First make the model:
# python -m executor.testing.tiny_model runs/models/tiny --initializer-range 0.1
base_config: base/real_cpu.yaml
name: executor_swap_cpu
description: Two vLLM engines and one Megatron rank become one engine and two ranks, by the planner's own decision.
cluster: {num_nodes: 1, gpus_per_node: 3}
total_steps: 100
workload:
  kind: environment
  environment: {kind: cipher, num_keys: 8, key_repeats: 128}
trainer: {share_prompts: false} # so that the long prompts make training the slower side
heterogeneous_rollout:
  instances: [{tp: 1, count: 2}]
global_resource_planner:
  enabled: true
  initial_allocation_strategy: configured
  runtime_reconfigure_training: true
  runtime_cluster_swap_enabled: true
  allowed_rollout_tp: [1]
  warmup_steps: 2
  min_history_size: 32
  reconfiguration_cost_s: 0 # steps of milliseconds would never repay a restart
  correct_by_measured_steps: false # the two sides share cores, so measured times would follow the machine's load
