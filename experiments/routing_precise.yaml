# Can 1 % be told apart? The routers that come closest on four times the workload of routing_rollout.yaml, where paired
# intervals are about 1 % wide to either side. About half an hour on 2 cores with `make compiled`.
base_config: base/routing_48gpu.yaml
name: routing_precise
description: Four routers and two controls on 16 A800 (TP 4:2:2:4:2:2), five presets, batches four times as large, 20 paired seeds.
train_gpus: 0
sweep:
  seeds: 20
  metric: makespan_s
  baseline: {policy: weighted}
  axes:
    policy:
      weighted:
        heterogeneous_rollout.scheduling: {scheduler_type: load_balance, load_balance_strategy: weighted, max_queue_length: 512}
      srpt:
        heterogeneous_rollout.scheduling: {scheduler_type: srpt, max_queue_length: 100}
      cmlfq_cost:
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
      oracle:
        heterogeneous_rollout.scheduling: {scheduler_type: oracle}
      constant_guess:
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost, cmlfq_cost_constant_tokens: 2000}
      equal_tp8:
        heterogeneous_rollout.scheduling: {scheduler_type: load_balance, max_queue_length: 512}
        heterogeneous_rollout.instances: [{tp: 8, count: 2}]
    workload:
      r2e_gym: {workload: {kind: preset, preset: r2e_gym, num_prompts: 512}}
      search_r1: {workload: {kind: preset, preset: search_r1, num_prompts: 512}}
      dapo_math: {workload: {kind: preset, preset: dapo_math, num_prompts: 384}}
      tau_dialogue: {workload: {kind: preset, preset: tau_dialogue, num_prompts: 512}}
      terminal_agent: {workload: {kind: preset, preset: terminal_agent, num_prompts: 256}}
