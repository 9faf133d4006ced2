# What the pipelines of sync48.yaml have in common: on-policy training, 256 trajectories a step, engines of four GPUs.
base_config: ../base/qwen3_14b_a800_48gpu.yaml
name: on_policy
description: On-policy training of Qwen3-14B, the base of the pipelines in sync48.
max_head_offpolicyness: 0
total_steps: 24
heterogeneous_rollout: {instances: [{tp: 4, count: 4}]}
workload: {num_prompts: 256, num_epochs: 2}
