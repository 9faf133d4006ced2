# Every input here was chosen after cmlfq.yaml had run. Notes on the paper give a staleness of one step, and steps of 454 s
# at 763 tokens/s, which is about 50 trajectories. Each TP size is tried for its even split.
# Still unlike the paper: a move recomputes the KV cache, the prefix tree starts empty, and the planner has Libra's step model.
base_config: ../ablation_ladder.yaml
name: papers_cmlfq_one_step
description: C-MLFQ with its planner against equal replicas, in steps of 64 at a staleness of 1; Qwen3-14B on 48 A800, R2E-Gym.
batch_size: 64
max_head_offpolicyness: 1
total_steps: 20
workload: {num_prompts: 88, drift: {over_groups: 80}}
sweep:
  seeds: 3
  baseline: null
  axes:
    rung: null
    method:
      even_tp1: {train_gpus: 24, heterogeneous_rollout.instances: [{tp: 1, count: 24}]}
      even_tp2: {train_gpus: 24, heterogeneous_rollout.instances: [{tp: 2, count: 12}]}
      even_tp4: {train_gpus: 24, heterogeneous_rollout.instances: [{tp: 4, count: 6}]}
      even_tp8: {train_gpus: 24, heterogeneous_rollout.instances: [{tp: 8, count: 3}]}
      planner: {global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, allowed_rollout_tp: [8]}}
      cmlfq:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, require_heterogeneous_rollout_tp: true}
        heterogeneous_rollout.scheduling.scheduler_type: cmlfq
        heterogeneous_rollout.scheduling.cmlfq_buckets:
          - {name: short, tp: [1, 2, 4], max_tokens: 5000}
          - {name: long, tp: [2, 4, 8], max_tokens: 50000}
