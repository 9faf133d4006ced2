# Four tasks that share the 48 A800 of the Libra paper (arXiv 2606.03077) and train on policy: each step waits for its own
# rollout, and the others use the GPUs meanwhile. docs/studies/mechanisms.md has what comes of it.
name: sync48
description: Qwen3-14B on R2E-Gym, Search-R1, DAPO-Math and tau-bench dialogues; all roll out on all GPUs.
fleet:
  num_nodes: 6
  gpus_per_node: 8
  pipelines:
    code: {experiment: on_policy.yaml, train: 0-15, rollout: 0-47, set: {workload: {preset: r2e_gym}}}
    search: {experiment: on_policy.yaml, train: 16-31, rollout: 0-47, set: {workload: {preset: search_r1}}}
    math: {experiment: on_policy.yaml, train: 32-47, rollout: 0-47, set: {workload: {preset: dapo_math}}}
    dialogue: {experiment: on_policy.yaml, train: 0-15, rollout: 0-47, set: {workload: {preset: tau_dialogue}}}
