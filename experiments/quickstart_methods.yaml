# What `libra sweep quickstart` runs; about 30 CPU seconds. Reports show the description, with its caveats.
name: quickstart_methods
description: |
  Libra's planner, cost-aware router and elastic pool, added one by one, beside a hand-tuned split and colocation.
  The baseline is an even split with its best TP size. The methods' gains over it lie within the error of the costs, and colocation with partial rollouts is ahead of all these splits.
  The setting was chosen to show these methods; see benchmarks/studies/README.md.
  On one of the five seeds, adding the router also changes the plan, from 3 x TP 4 to TP 8 + TP 4. The pool's gain probably comes from the last steps, and would fade in a longer run.
hardware_config: H100
model_arch_config: Qwen3-8B
cluster: {num_nodes: 2, gpus_per_node: 8}
seed: 100
train_gpus: 8
batch_size: 128
n_samples: 8
max_concurrent_rollouts: 512
max_head_offpolicyness: 3
total_steps: 10
cost: {profile: generic}  # stock Megatron-Core, with weights sent through host memory
heterogeneous_rollout:
  max_model_len: 40960
  instances: [{tp: 4, count: 2}]
  scheduling: {scheduler_type: load_balance, max_queue_length: 512}
workload: {kind: preset, preset: dapo_math, num_prompts: 160}
sweep:
  seeds: 5
  metric: trained_tokens_per_s
  baseline: {setup: hand_tuned}
  axes:
    setup:
      hand_tuned: {}  # 8 GPUs train, and 8 serve as two replicas
      untuned:
        heterogeneous_rollout.instances: [{tp: 2, count: 4}]
      colocated:
        colocate: true
        train_gpus: 16
        heterogeneous_rollout.instances: [{tp: 8, count: 2}]
      planner:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true}
        heterogeneous_rollout.scheduling.load_balance_strategy: weighted
      planner_router:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true}
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
      planner_router_pool:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, elastic_hybrid_planning_enabled: true}
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
