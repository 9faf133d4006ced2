# Do loans harm where they have least to win? The split is the planner's own, and a step is shorter than a long turn.
base_config: base/qwen3_14b_a800_48gpu.yaml
name: elastic_short_steps
description: The planner with and without loans, 24 short GRPO steps on 48 A800, four presets, paired seeds.
total_steps: 24
batch_size: 64
max_head_offpolicyness: 8
max_concurrent_rollouts: 1024
heterogeneous_rollout: {scheduling: {scheduler_type: cmlfq_cost}}
global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true}
sim: {metrics_period_s: 60}
sweep:
  seeds: 10
  metric: makespan_s
  baseline: {pool: none}
  axes:
    workload:
      r2e_gym: {workload: {kind: preset, preset: r2e_gym, num_prompts: 256}}
      search_r1: {workload: {kind: preset, preset: search_r1, num_prompts: 256}}
      dapo_math: {workload: {kind: preset, preset: dapo_math, num_prompts: 256}}
      tau_dialogue: {workload: {kind: preset, preset: tau_dialogue, num_prompts: 256}}
    pool:
      none: {}
      paying: {global_resource_planner.elastic_hybrid_planning_enabled: true}
