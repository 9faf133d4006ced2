# The same routers under asynchronous GRPO: 32 GPUs train on what 16 roll out, six steps, at most four versions old.
base_config: base/routing_rivals.yaml
name: routing_training
description: Twelve routers and three controls on 48 A800 (32 train, 16 roll out), three presets, six GRPO steps, 20 paired seeds.
total_steps: 6
sweep:
  seeds: 20
  metric: makespan_s
  axes:
    workload:
      r2e_gym: {workload: {kind: preset, preset: r2e_gym, num_prompts: 96}}
      search_r1: {workload: {kind: preset, preset: search_r1, num_prompts: 96}}
      dapo_math: {workload: {kind: preset, preset: dapo_math, num_prompts: 96}}
