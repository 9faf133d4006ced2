# The system of arXiv 2606.03077 against its baselines, on R2E-Gym. The setup follows digests of the paper: a staleness
# of 1, about 350,000 tokens a step, and lengths that grow from 2,500 to 11,500 tokens. The baselines have TP 2, as in the
# authors' configs/r2e_gym_qwen3_14b_mcore_gpu_6node48_100step_homogeneous_lb.yaml.
# docs/studies/published_methods.md has the results.
base_config: base/qwen3_14b_a800_48gpu.yaml
name: libra_paper
description: The paper's system, its baselines and the rungs of its ablation; 30 steps of Qwen3-14B on 48 A800.
train_gpus: 24
batch_size: 64
total_steps: 30
max_head_offpolicyness: 1
heterogeneous_rollout:
  instances: [{tp: 2, count: 12}]
workload: {kind: preset, preset: r2e_gym, num_prompts: 128, drift: {from_mean_tokens: 2500, to_mean_tokens: 11500, over_groups: 120}}
sim: {metrics_period_s: 0}
sweep:
  seeds: [9001, 9002, 9003]
  metric: trained_tokens_per_s
  baseline: {setup: even_tp2}
  axes:
    setup:
      colocated_tp2: {colocate: true, train_gpus: 48, max_head_offpolicyness: 0, heterogeneous_rollout.instances: [{tp: 2, count: 24}]}
      even_tp2: {}
      colocated_tp8: {colocate: true, train_gpus: 48, heterogeneous_rollout.instances: [{tp: 8, count: 6}]}
      # The planner's first split, which stays. The first has the baselines' TP size, and the second any.
      planned_tp2:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_dynamic_reconfiguration_enabled: false, allowed_rollout_tp: [2]}
      planned:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_dynamic_reconfiguration_enabled: false}
      # The further rungs of the ablation. The planner replaces these replicas, which only have to be of two sizes.
      mixed_tp:
        heterogeneous_rollout.instances: [{tp: 4, count: 4}, {tp: 2, count: 4}]
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_dynamic_reconfiguration_enabled: false, require_heterogeneous_rollout_tp: true}
      cmlfq:
        heterogeneous_rollout.instances: [{tp: 4, count: 4}, {tp: 2, count: 4}]
        heterogeneous_rollout.scheduling.scheduler_type: cmlfq
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_dynamic_reconfiguration_enabled: false, require_heterogeneous_rollout_tp: true}
      full:
        heterogeneous_rollout.instances: [{tp: 4, count: 4}, {tp: 2, count: 4}]
        heterogeneous_rollout.scheduling.scheduler_type: cmlfq
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, elastic_hybrid_planning_enabled: true, require_heterogeneous_rollout_tp: true}
