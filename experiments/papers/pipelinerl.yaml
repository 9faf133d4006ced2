# Read: section 5 of an earlier version of arXiv 2509.19128, on 32 GPUs. Its mean length is between 1K and 2K tokens, and its
# baseline, which it estimates, generates four batches at once and makes four optimizer steps on them.
# Assumed: a mean of 1,500 tokens with the preset's spread, 8 samples, and replicas of one GPU.
name: papers_pipelinerl
description: In-flight weight updates against conventional RL; Qwen2.5-7B on 32 H100, batches of 1,024.
hardware_config: H100
model_arch_config: Qwen2.5-7B
cost: {profile: generic, sync: {mode: direct}}
cluster: {num_nodes: 4, gpus_per_node: 8}
heterogeneous_rollout: {max_model_len: 10240, scheduling: {max_queue_length: 128}}
n_samples: 8
workload:
  kind: preset
  preset: single_turn
  num_prompts: 2048
  max_new_tokens: 8192
  drift: {from_mean_tokens: 1500, to_mean_tokens: 1500}
sweep:
  seeds: 1
  axes:
    method:
      conventional:
        colocate: true
        train_gpus: 32
        heterogeneous_rollout.instances: [{tp: 1, count: 32}]
        batch_size: 4096
        trainer.mini_batches: 4
        max_concurrent_rollouts: 4096
        max_head_offpolicyness: 0
        total_steps: 3
      pipelinerl:
        train_gpus: 16
        heterogeneous_rollout.instances: [{tp: 1, count: 16}]
        heterogeneous_rollout.engine.keep_prefix_cache_on_load: true  # as in the paper
        batch_size: 1024
        max_concurrent_rollouts: 1024
        max_head_offpolicyness: 12
        total_steps: 12
        policies.admission.beyond_last_step: true  # The steps stand for those of a long run.
