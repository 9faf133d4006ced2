# Does it pay to look at the split of the GPUs again while lengths drift? Against splits that stay as they are, the one
# that is best in hindsight among them. A run takes about 90 CPU seconds.
base_config: base/qwen3_14b_a800_48gpu.yaml
name: planner_drift
description: Replanning against static splits, 100 GRPO steps on 48 A800 while lengths grow from 2.5K to 11.5K tokens.
total_steps: 100
max_head_offpolicyness: 8 # AReaL's for mathematics (arXiv 2505.24298)
max_concurrent_rollouts: 1024
heterogeneous_rollout: {scheduling: {scheduler_type: cmlfq_cost}}
workload: {kind: preset, preset: r2e_gym, num_prompts: 1680, drift: {from_mean_tokens: 2500, to_mean_tokens: 11500, over_groups: 1680}}
global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true}
sim: {metrics_period_s: 60} # the router looks at every turn at each poll: at 5 s that is most of the CPU time
sweep:
  seeds: 5
  metric: makespan_s
  baseline: {split: hindsight}
  axes:
    split:
      hindsight: # the best static one (python -m benchmarks.studies.planner_hindsight)
        global_resource_planner.force_train_gpus: 20
        global_resource_planner.force_rollout_tp_list: [4, 4, 4, 4, 4, 4, 4]
        global_resource_planner.runtime_dynamic_reconfiguration_enabled: false
      runner_up: # the second best
        global_resource_planner.force_train_gpus: 20
        global_resource_planner.force_rollout_tp_list: [8, 4, 4, 4, 4, 4]
        global_resource_planner.runtime_dynamic_reconfiguration_enabled: false
      start: # the planner's for the first lengths (20 train, 3 x TP 8 and TP 4), and never again
        global_resource_planner.runtime_dynamic_reconfiguration_enabled: false
      uniform: # half and half, replicas of one degree
        global_resource_planner.force_train_gpus: 24
        global_resource_planner.force_rollout_tp_list: [4, 4, 4, 4, 4, 4]
        global_resource_planner.runtime_dynamic_reconfiguration_enabled: false
      greedy: # whatever is better by the model, at once, whatever it costs
        global_resource_planner.min_gain_ratio: 0.0
        global_resource_planner.reconfiguration_cost_s: 0.0
      plans_only: {} # as it comes
      replan: # the same with the elastic pool
        global_resource_planner.elastic_hybrid_planning_enabled: true
