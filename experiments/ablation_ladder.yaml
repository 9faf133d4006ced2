# Libra's mechanisms one after the other on R2E-Gym, while lengths grow from 2.5K to 11.5K tokens. The router is Libra's
# own cmlfq_cost, and the staleness bound is 4. libra_paper.yaml has the ablation of arXiv 2606.03077, with C-MLFQ.
base_config: base/qwen3_14b_a800_48gpu.yaml
name: ablation_ladder
description: From a uniform split to planner, mixed TP, cmlfq_cost and elastic pool; 40 GRPO steps on 48 A800.
total_steps: 40
workload: {kind: preset, preset: r2e_gym, num_prompts: 680, drift: {from_mean_tokens: 2500, to_mean_tokens: 11500, over_groups: 680}}
sweep:
  seeds: 5
  metric: trained_tokens_per_s
  baseline: {rung: uniform}
  axes:
    rung:
      uniform: # half of the GPUs train, half roll out; replicas of one degree; routed by load
        train_gpus: 24
        heterogeneous_rollout.instances: [{tp: 4, count: 6}]
      planner: # the best split with replicas of one degree, which is TP 8
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, allowed_rollout_tp: [8]}
      mixed_tp: # two degrees or more
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, require_heterogeneous_rollout_tp: true}
      causal: # and routed by what tools returned
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, require_heterogeneous_rollout_tp: true}
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
      elastic: # and replicas are lent to the trainer
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, require_heterogeneous_rollout_tp: true, elastic_hybrid_planning_enabled: true}
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
      free: # the planner and the router, with nothing forced on them
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true}
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
