# Who routes best? All routers on all presets, one batch of trajectories to its end (a step of synchronous training).
# About half an hour on 2 cores with `make compiled`. Read the regret and win tables of its report.
base_config: base/routing_rivals.yaml
name: routing_rollout
description: Twelve routers and three controls on 16 A800 (TP 4:2:2:4:2:2), five presets, a whole batch to its end, 20 paired seeds.
train_gpus: 0
sweep:
  seeds: 20
  metric: makespan_s
  axes:
    workload:
      r2e_gym: {workload: {kind: preset, preset: r2e_gym, num_prompts: 128}}
      search_r1: {workload: {kind: preset, preset: search_r1, num_prompts: 128}}
      dapo_math: {workload: {kind: preset, preset: dapo_math, num_prompts: 96}}
      tau_dialogue: {workload: {kind: preset, preset: tau_dialogue, num_prompts: 128}}
      terminal_agent: {workload: {kind: preset, preset: terminal_agent, num_prompts: 64}}
