# What does streaming gain on a split cluster and on shared GPUs? Simulated; A800 has no calibration.
base_config: base/qwen3_14b_a800_48gpu.yaml
name: streaming
description: A split and colocation, each with and without streaming; Qwen3-14B on 48 A800.
seed: 700
total_steps: 30
trainer: {train_tp_size: 2, train_cp_size: 4}
heterogeneous_rollout: {scheduling: {max_queue_length: 512}}
workload: {preset: dapo_math, num_prompts: 480}
sweep:
  seeds: 3
  metric: trained_tokens_per_s
  baseline: {setup: colocated}
  axes:
    setup:  # each split is the planner's choice
      split: {train_gpus: 24, heterogeneous_rollout.instances: [{tp: 8, count: 3}]}
      split_streamed: {train_gpus: 16, heterogeneous_rollout.instances: [{tp: 8, count: 4}], stream_training: true}
      colocated: {colocate: true, train_gpus: 48, heterogeneous_rollout.instances: [{tp: 8, count: 6}]}
      colocated_streamed:
        {colocate: true, train_gpus: 48, heterogeneous_rollout.instances: [{tp: 8, count: 6}], stream_training: true}
    max_head_offpolicyness: [0, 1]
