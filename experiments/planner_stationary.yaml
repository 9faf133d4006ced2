# Does the planner keep still where lengths only vary by chance? The cluster of planner_drift.yaml, without its drift.
# Changes are `num_plan_changes` and `gpu_lent_share` of each run.
base_config: base/qwen3_14b_a800_48gpu.yaml
name: planner_stationary
description: Planner and elastic pool under stationary noise, 100 GRPO steps on 48 A800.
total_steps: 100
max_head_offpolicyness: 8
max_concurrent_rollouts: 1024
heterogeneous_rollout: {scheduling: {scheduler_type: cmlfq_cost}}
workload: {kind: preset, preset: r2e_gym, num_prompts: 1760}
global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, elastic_hybrid_planning_enabled: true}
sim: {metrics_period_s: 60}
sweep:
  seeds: 5
  metric: makespan_s
  axes:
    lengths:
      short: {} # the preset's own
      long: {workload.drift: {from_mean_tokens: 7000, to_mean_tokens: 7000}}
