# Replanning when a drift moves the ratio of rollout to training: search results grow, and only the trainer feels it.
name: planner_ratio_drift
description: Replanning against static splits, 40 GRPO steps on 24 A800 while tool outputs grow eightfold.
hardware_config: A800
model_arch_config: Qwen3-14B
cluster: {num_nodes: 3, gpus_per_node: 8}
train_gpus: 8
batch_size: 128
n_samples: 8
max_concurrent_rollouts: 640
max_head_offpolicyness: 4
total_steps: 40
cost: {profile: generic}  # stock Megatron-Core, with weights sent through host memory
heterogeneous_rollout:
  instances: [{tp: 4, count: 4}]
  scheduling: {scheduler_type: load_balance, load_balance_strategy: weighted, max_queue_length: 640}
workload: {kind: preset, preset: search_r1, num_prompts: 640, drift: {payload_factor: 8}}
sim: {metrics_period_s: 20}
sweep:
  seeds: 3
  metric: makespan_s
  axes:
    split:
      early: # the planner's split for the first steps
        train_gpus: 12
        trainer: {train_tp_size: 4}
        heterogeneous_rollout.instances: [{tp: 4, count: 3}]
      late: # and for the last ones
        train_gpus: 16
        trainer: {train_tp_size: 2, train_cp_size: 4}
        heterogeneous_rollout.instances: [{tp: 8}]
      replan:
        train_gpus: 12
        heterogeneous_rollout.instances: [{tp: 4, count: 3}]
        global_resource_planner: {enabled: true, runtime_reconfigure_training: true, initial_allocation_strategy: configured}
