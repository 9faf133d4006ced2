# The fourth rung of ../ablation_ladder.yaml with `cmlfq`, whose long bucket also takes small replicas. The published
# figures come from digests of arXiv 2606.03077, not from the paper. The ladder's 1.15 was known beforehand.
base_config: ../ablation_ladder.yaml
name: papers_cmlfq
description: C-MLFQ with its planner against an even split; Qwen3-14B on 48 A800, R2E-Gym.
sweep:
  seeds: 1
  baseline: null
  axes:
    rung: null
    method:
      even_split: {train_gpus: 24, heterogeneous_rollout.instances: [{tp: 4, count: 6}]}
      cmlfq:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, allowed_rollout_tp: [2, 4], require_heterogeneous_rollout_tp: true}
        heterogeneous_rollout.scheduling.scheduler_type: cmlfq
        heterogeneous_rollout.scheduling.cmlfq_buckets:
          - {name: short, tp: [2], max_tokens: 5000}
          - {name: long, tp: [4, 2], max_tokens: 32768}
