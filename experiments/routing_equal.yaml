# Does a router that moves trajectories gain anything if all replicas have one size?
base_config: reasoning.yaml
name: routing_equal
description: Two routers on equal replicas of two sizes; Qwen3-8B on 8 H100, long-tailed answers, 8 paired seeds.
sweep:
  seeds: 8
  axes:
    replicas:
      4xtp2: {heterogeneous_rollout.instances: [{tp: 2, count: 4}]}
      2xtp4: {heterogeneous_rollout.instances: [{tp: 4, count: 2}]}
    policy:
      least_connections:
        heterogeneous_rollout.scheduling: {scheduler_type: load_balance, load_balance_strategy: least_connections}
      cmlfq_cost:
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
  baseline: {policy: least_connections}
