# The experiment behind benchmarks/studies/README.md (`python -m benchmarks.studies.results`), and an example for `sim search`.
# A preset's batch is the power of two that comes nearest to 1,000 turns a step, which sets the cost of simulating it.
name: results
description: Qwen3-14B on 16 GPUs, a third of the Libra paper's cluster; five presets, 30 GRPO steps.
hardware_config: A800
model_arch_config: Qwen3-14B
cluster: {num_nodes: 2, gpus_per_node: 8}
cost: {profile: libra}  # the executor's trainer, on both sides of every comparison
seed: 500
train_gpus: 8
batch_size: 128
n_samples: 8
max_concurrent_rollouts: 256
max_head_offpolicyness: 1
total_steps: 30
heterogeneous_rollout:
  max_model_len: 40960
  instances: [{tp: 4, count: 2}]
workload: {kind: preset, preset: r2e_gym, num_prompts: 2048}
sim: {metrics_period_s: 20}
sweep:
  seeds: 1
  axes:
    gpu:  # A800 has no FP8 units
      H100:
        hardware_config: H100
        heterogeneous_rollout.engine.quantization: fp8
        heterogeneous_rollout.engine.kv_cache_dtype: fp8
      A800: {hardware_config: A800}
    max_head_offpolicyness: [0, 1]
    # Every workload gets the lowest acceptance that arXiv 2604.26779 gives for a frozen EAGLE-3 draft, 2.4 tokens a step.
    workload:
      dapo_math:
        workload.preset: dapo_math
        batch_size: 512
        heterogeneous_rollout.engine.speculation: &math
          method: eagle3
          acceptance: {accepted_tokens: &published [0.665, 1.107, 1.4], context_tokens: 2693}
      search_r1:
        workload.preset: search_r1
        batch_size: 256
        heterogeneous_rollout.engine.speculation: *math
      r2e_gym:
        workload.preset: r2e_gym
        batch_size: 128
        heterogeneous_rollout.engine.speculation: &terminal
          method: eagle3
          acceptance: {accepted_tokens: *published, context_tokens: 21761}
      tau_dialogue:
        workload.preset: tau_dialogue
        batch_size: 64
        heterogeneous_rollout.engine.speculation:
          method: eagle3
          acceptance: {accepted_tokens: *published, context_tokens: 3724}
      terminal_agent:
        workload.preset: terminal_agent
        workload.max_context_tokens: 32768
        batch_size: 64
        heterogeneous_rollout.engine.speculation: *terminal
